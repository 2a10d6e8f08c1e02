//! A session's ID is no secret, so only its owner's key may use it.

use haystack_wire::message::access::{Ownership, Principal};
use haystack_wire::message::client::{Effect, Expect};
use haystack_wire::message::data::{Action, Call, Transaction, TransactionId, Wanted};
use haystack_wire::message::large::{LARGE_SEQ, LargeCall, LargeReply};

use super::*;

/// Every way to use a session's first number, or to end the session.
fn uses(session: SessionId, key: &Bytes) -> Vec<RequestBody> {
    let write = Write::Delete { key: key.clone() };
    let transaction = Transaction::single(key.clone(), Action::Delete);
    let id = TransactionId { session, seq: 1, primary: slot_of(key) };
    let decide = LargeCall::Decide {
        session,
        seq: 1,
        ack_below: 1,
        id: TransactionId { seq: LARGE_SEQ, ..id },
        shares: Vec::new(),
    };
    let add = requests::blind_write(key);
    vec![
        command(&Command::Write { session, seq: 1, ack_below: 1, write }),
        command(&Command::Resolve { session, seq: 1, key: key.clone() }),
        command(&Command::CloseSession { session, ack_below: 2 }),
        command(&Call::Execute { session, seq: 1, ack_below: 1, transaction, remote: Vec::new() }),
        command(&Call::Add { session, seq: 1, ack_below: 1, write: add }),
        RequestBody::Command(decide.to_command()),
        command(&Call::Recover { id }),
    ]
}

#[test]
fn another_key_cannot_get_a_cached_reply_or_otherwise_use_a_session() {
    let mut lab = Lab::start();
    let key = Bytes::from("key");
    let user = lab.add_user("user", "read,write", &[]);
    let other_user = lab.add_user("other", "read,write", &[]);
    let [root, shared] = ["rwa", "rw"].map(|letters| lab.shared_key(letters));
    let [leader, follower] = lab.entrances(&key);
    lab.connect_as_root();
    lab.put(&key, SECRET);
    for (owner, others) in
        [(&root, [&shared, &user]), (&shared, [&user, &other_user]), (&user, [&shared, &other_user])]
    {
        lab.connect(owner, follower);
        let session = lab.open(&key);
        // The cached reply of a failed CAS holds the key's value.
        let write = Write::Cas { key: key.clone(), expect: Expect::Absent, value: Bytes::new() };
        let cas = command(&Command::Write { session, seq: 1, ack_below: 1, write });
        let reply = lab.ask(&key, cas.clone());
        assert_matches!(&reply, Outcome::Applied { effect: Effect::Mismatch { actual: Some(it) }, .. } if it.value == SECRET);
        for (other, at) in others.into_iter().flat_map(|other| [(other, leader), (other, follower)]) {
            lab.connect(other, at);
            for outcome in lab.ask_all(&key, &uses(session, &key)) {
                assert_eq!(outcome, denied(Denial::Session));
            }
        }
        // The owner may use another link, and the cluster's operator may settle anyone's write.
        for allowed in [owner, &root] {
            lab.connect(allowed, leader);
            assert_eq!(lab.ask(&key, cas.clone()), reply);
        }
    }
}

#[test]
fn a_client_can_neither_name_an_owner_nor_use_a_session_before_it_opens() {
    let mut lab = Lab::start();
    let key = Bytes::from("key");
    let user = lab.add_user("user", "read,write", &[]);
    lab.connect(&user, lab.leader(&key));
    let claim = Command::OpenSessionAs(Principal::TRUSTED);
    let Outcome::Opened { session } = lab.ask(&key, command(&claim)) else { panic!("not opened") };
    let fence = |session| command(&Command::Resolve { session, seq: 1, key: key.clone() });
    assert_eq!(lab.ask(&key, fence(session)), Outcome::NeverApplies);
    let future = SessionId { index: session.index + 100, ..session };
    assert_eq!(lab.ask_all(&key, &[fence(future)]), [Outcome::Refused(Refusal::Overloaded)]);
}

#[test]
fn a_participant_accepts_only_the_users_own_transactions() {
    let mut lab = Lab::start();
    let [participant, primary] = ["{b}", "{a}"].map(Bytes::from);
    assert_ne!(lab.partition(&participant).group, lab.partition(&primary).group);
    let users = ["one", "two"].map(|name| lab.add_user(name, "read,write,db=0", &[]));
    let root = lab.shared_key("rwa");
    let prepare = |id| {
        let keys = vec![Wanted { key: participant.clone(), needs_value: false }];
        command(&Call::Prepare { id, timeout_ms: 10_000, growth: 0, keys })
    };
    let large = |call: LargeCall| RequestBody::Command(call.to_command());
    let stage = |id| large(LargeCall::Stage { id, growth: 0, is_draining: false, parts: Vec::new() });
    let mut last = None;
    for owner in [&root, &users[0]] {
        lab.connect(owner, 0);
        let id = TransactionId { session: lab.open(&primary), seq: 1, primary: slot_of(&primary) };
        let opened = lab.ask(&primary, large(LargeCall::Open { primary: id.primary, slots: Vec::new() }));
        let Outcome::Large(opened) = opened else { panic!("{opened:?}") };
        let LargeReply::Opened(commit) = *opened else { panic!("{opened:?}") };

        lab.connect(&users[1], lab.entrances(&participant)[1]);
        let session = lab.open(&primary);
        let decide = LargeCall::Decide { session, seq: 1, ack_below: 1, id: commit, shares: Vec::new() };
        for (key, body) in [
            (&participant, prepare(id)),
            (&participant, stage(commit)),
            (&primary, stage(commit)),
            (&primary, large(LargeCall::Abort { id: commit })),
            (&primary, large(decide)),
        ] {
            assert_eq!(lab.ask(key, body), denied(Denial::Session));
        }
        last = Some((id, commit));
    }
    let (id, commit) = last.unwrap();
    lab.connect(&users[0], 0);
    assert_matches!(lab.ask(&participant, prepare(id)), Outcome::Response(it) if matches!(*it, Response::Prepared(_)));
    assert_matches!(lab.ask(&participant, stage(commit)), Outcome::Large(it) if matches!(*it, LargeReply::Staged(_)));

    // The session that records the commit's owner ends with the commit.
    assert_eq!(lab.ask(&primary, large(LargeCall::Abort { id: commit })), LargeReply::Done.into());
    let group = lab.partition(&primary).group;
    lab.until(|sim| {
        let store = sim.node(0).worker.group(group).unwrap().store().unwrap();
        store.session_owner(commit.session) == Some(Ownership::Absent)
    });
}
