//! Fuzz targets for `haystack-core`. Each accepts arbitrary bytes, and panics only if an invariant is violated.

use bytes::Bytes;
use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::store::{Admitted, Chunk, FrozenId, Limits, Pending, Restore, Store};
use haystack_wire::codec::{Reader, decode_whole, encode_whole};
use haystack_wire::ids::{GroupId, LogIndex, SessionId, Slot, Version};
use haystack_wire::message::COUNTER_LIMIT;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Command, Expect, Outcome, Refusal, Write};
use haystack_wire::message::data::{
    Action, Call, Change, Expiry, Kind, Op, Pattern, Transaction, TransactionId, Update, Wanted, stamp,
    unstamp,
};
use haystack_wire::message::rows::{Base, Edit, Index, RowState, Type};
use haystack_wire::message::snapshot::Part;
use xxhash_rust::xxh3::xxh3_64;

const GROUP: GroupId = GroupId(3);
const FIRST: Slot = Slot(0);
/// The store's last slot, chosen so that some keys are out of its range.
const LAST: Slot = Slot(12_000);

/// The limit on snapshots per input, since they dominate the run time.
const COPIES_MAX: usize = 3;

/// Decodes the input as an identity file. Then wraps it in each format version's header and a valid checksum, and
/// checks that whatever decodes also round-trips.
pub fn life(data: &[u8]) {
    let _ = IdentityRecord::decode(data);
    for magic in [b"haystack-life-1\n", b"haystack-life-2\n"] {
        let mut file = [magic, data].concat();
        file.extend_from_slice(&xxh3_64(&file).to_be_bytes());
        if let Ok(persisted) = IdentityRecord::decode(&file) {
            assert_eq!(IdentityRecord::decode(&persisted.encode()), Ok(persisted));
        }
    }
}

/// Restores a snapshot from arbitrary chunks.
pub fn snapshot(data: &[u8]) {
    let Some((size, data)) = data.split_first() else { return };
    let id = FrozenId { index: LogIndex(1000), digest: 0 };
    let mut restore = Restore::new(GROUP, FIRST, LAST, Limits::default(), id);
    let mut parts = vec![Part::Contents];
    for piece in data.chunks(usize::from(*size) + 1) {
        let Some(part) = parts.get(usize::from(piece[0]) % parts.len().max(1)).cloned() else { break };
        match restore.push(&part, piece, *size & 1 == 0) {
            Ok(more) => parts.extend(more),
            Err(_) => {
                assert!(restore.push(&part, piece, false).is_err(), "taken after an error");
                break;
            }
        }
    }
    let _ = restore.finish();
}

/// Applies arbitrary log entries. A replica restored from a snapshot midway must produce the same outcomes and state,
/// and any answer that `admit` gives early must equal the outcome of `apply`.
pub fn store(data: &[u8]) {
    let mut reader = Reader::new(data);
    let limits = Limits { sessions: 4, memory: 1 << 16, ..Limits::default() };
    let mut leader = Store::new(GROUP, FIRST, LAST, limits);
    let mut follower: Option<Store> = None;
    let mut index = LogIndex(0);
    let mut copies = 0;
    while let Ok(kind) = reader.u8("kind") {
        if kind == 0xff {
            if copies == COPIES_MAX {
                break;
            }
            copies += 1;
            follower = Some(copied(&mut leader, index, limits));
            continue;
        }
        let body = if kind & 0x80 == 0 { made_up(kind, &mut reader) } else { raw(&mut reader) };
        if Kind::of(&body) != Kind::Command || unstamp(&body).is_some() {
            continue;
        }
        let known = decode_whole::<Command>(&body, "command").is_ok();
        let admitted = leader.admit(&body, &mut Pending::default());
        assert_eq!(admitted == Err(Refusal::Malformed), !known, "{body:?}");
        let outcome = leader.apply(index, &body);
        if let Ok(Admitted::Answer(answer)) = admitted {
            assert_eq!(answer, outcome, "the leader answered otherwise");
        }
        if let Some(follower) = &mut follower {
            assert_eq!(follower.apply(index, &body), outcome);
            assert_eq!(follower.digest(), leader.digest());
        }
        index += 1;
    }
    if let Some(follower) = &follower {
        assert_eq!(follower.keys().scan(None, usize::MAX), leader.keys().scan(None, usize::MAX));
        assert_eq!((follower.len(), follower.sessions()), (leader.len(), leader.sessions()));
    }
}

/// Applies timestamped calls to a few keys. A replica restored from a snapshot must stay identical to the leader. At
/// the end, expiry and transaction recovery must bring `table_bytes` down to zero.
pub fn operations(data: &[u8]) {
    let mut reader = Reader::new(data);
    let limits = Limits::default();
    let mut leader = Store::new(GROUP, FIRST, LAST, limits);
    leader.apply(LogIndex(0), &encode_whole(&Command::OpenSession));
    let mut follower = None::<Store>;
    let mut copies = 0;
    let mut time = 1;
    while let Ok(kind) = reader.u8("kind") {
        let index = leader.applied();
        if kind == 0xff && copies < COPIES_MAX {
            copies += 1;
            follower = Some(copied(&mut leader, index, limits));
            continue;
        }
        let call = if kind >= 0xf0 {
            raw(&mut reader)
        } else {
            encode_whole(&made_up_call(kind, index, &mut reader))
        };
        let admitted = leader.admit(&call, &mut Pending::default());
        time += u64::from(kind & 0x70) * 20;
        let entry = stamp(time, &call);
        let outcome = leader.apply(index, &entry);
        assert_eq!(leader.collections().check(), Ok(()));
        if Kind::of(&call) == Kind::Call && matches!(admitted, Ok(Admitted::Append(_))) {
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        }
        if let Some(follower) = &mut follower {
            assert_eq!((follower.apply(index, &entry), follower.digest()), (outcome, leader.digest()));
        }
    }
    let end = COUNTER_LIMIT / 2;
    for _ in 0..data.len() + 2 {
        let locked = leader.locks().overdue_transactions(end).pop_first();
        let call = locked
            .and_then(|(id, keys)| leader.locks().finish_call(id, Vec::new(), keys))
            .unwrap_or(Call::Tick { free: 1000 });
        // Advance the clock in every round: freeing a key adds an entry to the change history, which must age out too.
        let time = end.max(leader.clock()) + 1_000_000_000;
        leader.apply(leader.applied(), &stamp(time, &encode_whole(&call)));
    }
    assert_eq!((leader.keys().table_bytes(), leader.collections().garbage()), (0, 0));
}

fn made_up_call(kind: u8, index: LogIndex, reader: &mut Reader<'_>) -> Call {
    let [a, b, c] = [(); 3].map(|()| reader.u8("field").unwrap_or(0));
    // Pairs of keys share a slot, so that collections can move between them.
    let key = |byte: u8| Bytes::copy_from_slice(&[b'{', byte & 3, b'}', byte & 4]);
    let session = SessionId { group: GROUP, index: LogIndex(0) };
    let id = TransactionId { session, seq: u64::from(a >> 6), primary: FIRST };
    let expiry = [Expiry::Keep, Expiry::Never, Expiry::After(u64::from(c) + 1)][usize::from(c % 3)];
    let value = Bytes::from(c.to_string());
    let edit = |target: u8| {
        let base = [Base::Own, Base::Empty, Base::Moved(key(target ^ 4)), Base::Moved(key(c))]
            [usize::from(target >> 3 & 3)]
        .clone();
        made_up_edit(base, expiry, c)
    };
    match kind & 7 {
        0 => Call::Prepare {
            id,
            timeout_ms: 1,
            growth: 0,
            keys: vec![Wanted { key: key(a), needs_value: true }],
        },
        1 => {
            let change = [
                Change::Put { value, expiry },
                Change::Expire(expiry),
                Change::Delete,
                Change::Touch(expiry),
                Change::Edit(edit(a)),
            ][usize::from(b % 5)]
            .clone();
            let lock =
                Version { group: GROUP, index: LogIndex(index.0.saturating_sub(u64::from(b >> 6) + 1)) };
            Call::Finish { id, updates: vec![Update { key: key(a), lock, change }], unchanged: vec![key(b)] }
        }
        2 => Call::Tick { free: a.into() },
        3 => {
            let pattern = if a & 8 == 0 { Pattern::Key(key(a)) } else { Pattern::Prefix(Bytes::new()) };
            Call::Subscribe { slots: SlotRange { first: FIRST, last: LAST }, pattern, from: None }
        }
        4 => Call::Recover { id },
        _ => {
            let actions = |byte| {
                if kind & 8 == 0 {
                    [
                        Action::Put { value: value.clone(), expiry },
                        Action::Expire(expiry),
                        Action::Delete,
                        Action::Increment(1),
                    ]
                } else {
                    [Action::Edit(edit(byte)), Action::Touch(expiry), Action::Delete, Action::GetNonEmpty]
                }
            };
            let then = [a, b]
                .map(|byte| Op { key: key(byte), action: actions(byte)[usize::from(byte >> 6)].clone() });
            let transaction = Transaction { then: then.to_vec(), ..Transaction::default() };
            Call::Execute { session, seq: index.0, ack_below: index.0, transaction, remote: Vec::new() }
        }
    }
}

/// An edit of up to seven rows. The highest seeds make a collection too large to be freed at once.
fn made_up_edit(base: Base, expiry: Expiry, seed: u8) -> Box<Edit> {
    let row = |number: u8| RowState {
        index: Index::ALL[usize::from(number & 1)],
        subkey: vec![seed & 8; usize::from(number / 2)].into(),
        value: (seed >> number & 1 == 1)
            .then(|| vec![seed; if seed >= 254 { 32 << 10 } else { number.into() }].into()),
    };
    let kind = Type::ALL[usize::from(seed >> 7)];
    let rows = (0..seed & 7).map(row).collect();
    Box::new(Edit { kind, base, metadata: vec![seed].into(), expiry, rows })
}

/// Reads a length byte, and returns up to that many bytes of the input unchanged.
fn raw(reader: &mut Reader<'_>) -> Bytes {
    let len = usize::from(reader.u8("len").unwrap_or(0)).min(reader.remaining());
    Bytes::copy_from_slice(reader.take(len, "body").unwrap_or_default())
}

/// Generates a valid command. Keys, values, sessions and sequence numbers come from small sets, so that commands often
/// share them.
fn made_up(kind: u8, reader: &mut Reader<'_>) -> Bytes {
    let mut next = || reader.u8("field").unwrap_or(0);
    let session =
        SessionId { group: GroupId(GROUP.0 + u32::from(kind >> 6 & 1)), index: LogIndex(next().into()) };
    let seq = u64::from(next());
    let ack_below = u64::from(next());
    let key = Bytes::copy_from_slice(&[next() & 7]);
    let value = |byte: u8| Bytes::from(vec![byte; usize::from(byte)]);
    let write = match kind & 7 {
        0 | 1 => Write::Put { key: key.clone(), value: value(next()) },
        2 => Write::Delete { key: key.clone() },
        3 => Write::Cas { key: key.clone(), expect: Expect::Absent, value: value(next()) },
        4 => Write::Cas { key: key.clone(), expect: Expect::Value(value(next())), value: value(next()) },
        _ => {
            let version = Version { group: GROUP, index: LogIndex(next().into()) };
            Write::Cas { key: key.clone(), expect: Expect::Version(version), value: value(next()) }
        }
    };
    encode_whole(&match kind >> 3 & 7 {
        0 | 1 => Command::OpenSession,
        2 => Command::Resolve { session, seq, key },
        3 => Command::ExpireSessions {
            sessions: vec![session, SessionId { index: LogIndex(ack_below), ..session }],
        },
        4 => Command::CloseSession { session, ack_below },
        _ => Command::Write { session, seq, ack_below, write },
    })
}

/// Copies a store through a snapshot with small chunks.
fn copied(from: &mut Store, index: LogIndex, limits: Limits) -> Store {
    from.thaw();
    let id = from.freeze(index);
    let mut restore = Restore::new(GROUP, FIRST, LAST, limits, id);
    let mut parts = vec![Part::Contents];
    while let Some(part) = parts.pop() {
        let Chunk::Bytes { bytes, rest } = from.chunk(id, &part, 100) else {
            panic!("nothing was changed since the state was frozen");
        };
        let more = restore.push(&part, &bytes, rest.is_some()).expect("a store writes what it reads");
        parts.extend(more.into_iter().chain(rest));
    }
    restore.finish().expect("the state is what it was")
}
