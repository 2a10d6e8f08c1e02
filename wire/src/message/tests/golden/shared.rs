//! Golden samples of the shared configuration.

use super::*;
use crate::database::Database;
use crate::grant::Denial;
use crate::keys::{KeyId, Rights, UserKey};
use crate::message::access::{Caller, Ownership, Principal};
use crate::message::data::{Response, TransactionId};
use crate::message::large::LargeCall;
use crate::message::ledger::Ledger;
use crate::message::plan::Settings;
use crate::message::query::Query;
use crate::message::shared::{
    Backups, Change, Extension, Holding, LocalConfig, Reading, Ring, Rotation, SharedConfig, SharedMessage,
    User, UserEntry,
};

const USER: &str = "01 75 02 01 61 01 62 03 01 01 70";
const CONFIG: &str = "404d 01 01 75 02 01 61 01 62 03 01 01 70 01 00*7 09 01 01 6b 01 05*32 01 01 00000007 01 09 01 01 68 02 03";

fn user() -> User {
    let hashes = vec!["a".to_owned(), "b".to_owned()];
    User {
        name: "u".to_owned(),
        hashes,
        rights: Rights::from_bits(3),
        prefixes: vec![Bytes::from_static(b"p")],
        ..User::default()
    }
}

fn backups() -> Backups {
    Backups { good_ms: 1, place: "h".to_owned(), overdue_ms: 2, lease_ms: 3 }
}

fn config() -> SharedConfig {
    let rotation = Some(Rotation { seed: [5; 32], is_promoted: true });
    SharedConfig {
        version: 77,
        users: vec![UserEntry { user: user(), replaces: Some(9) }],
        ring: Some(Ring { text: "k".to_owned(), rotation, retired: vec![KeyId(7)] }),
        memory_limit: Some(9),
        backups: backups(),
        extension: Extension::default(),
    }
}

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let holding = Holding { cluster: None, version: 77, stored: 9, keys: vec![KeyId(7)] };
    let shared = |message| PeerMessage::Shared(Box::new(message));
    let caller = Caller { principal: Principal::Shared(Rights::from_bits(3)), database: Database::new(5) };
    let body = RequestBody::Get { key: "k".into(), stale: false };
    let request = Box::new(Request { id: 77, group: GROUP, history: HistoryId(0), body });
    let forward = PeerMessage::ForwardFor { token: ForwardToken(1), caller, vote: None, request };
    vec![
        (shared(SharedMessage::Holding(holding)), "27 01 00 404d 09 01 00000007".to_owned()),
        (shared(SharedMessage::Pull), "27 02".to_owned()),
        (shared(SharedMessage::Copy(config().into())), format!("27 03 {CONFIG}")),
        (PeerMessage::Configure { mark: 77, change: Box::new(Change::Confirm) }, "28 404d 06".to_owned()),
        (forward, "30 00*7 01 01 03 01 05 00 404d 05 00 02 01 6b 00".to_owned()),
    ]
}

pub(super) fn clients() -> Vec<(ClientMessage, String)> {
    let configure = ClientMessage::Configure { id: 77, change: Box::new(Change::Confirm) };
    vec![(configure, "08 404d 06".to_owned()), (ClientMessage::ReadConfig { id: 77 }, "09 404d".to_owned())]
}

#[test]
fn changes_and_readings_match_golden_bytes() {
    let new = Some(UserEntry { user: user(), replaces: None });
    let settings = Settings::default();
    let changes = borrowed(vec![
        (Change::User { name: "u".to_owned(), expected: None, new }, format!("01 01 75 00 01 {USER} 00")),
        (Change::MemoryLimit(Some(9)), "02 01 09".to_owned()),
        (
            Change::Settings { expected: settings, new: settings },
            "03 01 00 08 00 00 01 00 08 00 00".to_owned(),
        ),
        (
            Change::Rotate { expected: vec![KeyId(7)], seed: [5; 32], skips_absent: true },
            "04 01 00000007 05*32 01".to_owned(),
        ),
        (
            Change::Backups { expected: Backups::default(), new: backups() },
            "05 00*4 01 01 68 02 03".to_owned(),
        ),
        (Change::Confirm, "06".to_owned()),
        (Change::Setting { name: "s".to_owned(), value: Some(9) }, "07 01 73 01 09".to_owned()),
        (Change::Ledger { expected: Ledger::default(), new: Ledger::default() }, "08 00 00".to_owned()),
        (
            Change::Cache { scope: caches::rules()[0].scope.clone(), policy: None },
            "09 00 01 'p' 00".to_owned(),
        ),
        (Change::SkipRestore, "0a".to_owned()),
        (Change::PreferredZones(vec!["z".to_owned()]), "0b 01 01 'z'".to_owned()),
    ]);
    check(&changes);
    has_all_kinds(&changes, 0, 11);
    let local = LocalConfig { users: Some(vec![user()]), memory_limit: None };
    let reading = Box::new(Reading { shared: config(), local, keys: Vec::new() });
    check(&borrowed(vec![(
        ServerMessage::Config { id: 77, reading },
        format!("06 404d {CONFIG} 01 01 {USER} 00 00"),
    )]));
}

#[test]
fn grants_and_owners_match_golden_bytes() {
    let key = UserKey::new([7; 8]);
    let confined = User { databases: "0,9".parse().unwrap(), key: Some(key), ..user() };
    check(&[(confined, "01 75 02 01 61 01 62 0b 01 01 70 0201 01 07*8")]);
    let owner = Principal::User(key);
    check(&[
        (Command::OpenSessionAs(owner), "07 02 07*8"),
        (Command::OpenSessionAs(Principal::TRUSTED), "07 01 07"),
    ]);
    check(&[(LargeCall::OpenAs { owner, primary: Slot(2), slots: Vec::new() }, "0a 02 07*8 0002 00")]);
    let id = TransactionId { session: SESSION, seq: 1, primary: Slot(2) };
    check(&[(Query::Owner(id), "42 05 40c8 01 0002")]);
    check(&[(Response::Owner(id, Ownership::Absent), "16 05 40c8 01 0002 03")]);
    check(&[(Ownership::Owner(owner), "01 02 07*8"), (Ownership::Unrecorded, "02")]);
    let denials = [
        (Denial::Rights(Rights::ALL), "01 07"),
        (Denial::Database(Database::new(5).unwrap()), "02 05"),
        (Denial::Prefix("p".into()), "03 01 70"),
        (Denial::AllKeys, "04"),
        (Denial::Session, "05"),
    ];
    check(&denials);
    has_all_kinds(&denials, 0, 5);
}
