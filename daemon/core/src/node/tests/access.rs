//! Native clients with limited keys, on an encrypted cluster of three nodes and two partitions.

mod admin;
mod requests;
mod sessions;

use haystack_wire::codec::{Encode, encode_whole};
use haystack_wire::grant::{Denial, Grant};
use haystack_wire::ids::{DEFAULT_CLUSTER_NAME, NetworkId, SessionId};
use haystack_wire::keys::{UserKey, new_cluster_key};
use haystack_wire::message::client::{Command, Expect, Outcome, Write};
use haystack_wire::message::data::{Action, Call, Condition, Pattern, Response, Test, Transaction};
use haystack_wire::message::query::Query;
use haystack_wire::message::query::Watch;
use haystack_wire::message::shared::{Change, User, UserEntry};
use haystack_wire::slot::slot_of;

use super::*;

/// The value of all keys that the tested clients must not read.
const SECRET: &str = "secret value";
/// A request that gets no reply within this many turns gets none.
const TURNS_MAX: usize = 100;

/// A cluster, and one client at a time. All clients claim the same node ID.
struct Lab {
    sim: NodeSim,
    keys: KeyRing,
    link: Option<LinkId>,
    next_id: u64,
}

fn command(command: &impl Encode) -> RequestBody {
    RequestBody::Command(encode_whole(command))
}

fn stored(database: u8, name: &str) -> Bytes {
    Database::new(database).unwrap().key(&name.to_owned().into())
}

fn denied(denial: Denial) -> Outcome {
    Outcome::Refused(denial.into())
}

impl Lab {
    fn start() -> Self {
        let keys = KeyRing::from_file_text(&new_cluster_key([7; 32])).unwrap();
        let mut sim = NodeSim::founders(0, 3, 2);
        for at in 0..3 {
            let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
            sim.add(Config { partitions: 2, keys: keys.clone(), ..config }, &[]);
        }
        let mut lab = Self { sim, keys, link: None, next_id: 0 };
        lab.until(|sim| {
            sim.live()
                .all(|it| it.readiness().is_ok() && it.is_informed() && it.level() == Some(Level::LATEST))
                && sim.live().flat_map(Node::groups).filter(|group| group.leads()).count() == 3
        });
        lab
    }

    fn until(&mut self, holds: impl Fn(&NodeSim) -> bool) {
        let deadline = self.sim.now + Duration::from_secs(60);
        while !holds(&self.sim) {
            assert!(self.sim.now < deadline, "timed out");
            self.sim.pass(TURN);
        }
    }

    fn partition(&self, key: &[u8]) -> Partition {
        self.sim.node(0).map().unwrap().partition_of(slot_of(key)).unwrap().clone()
    }

    fn leader(&self, key: &[u8]) -> usize {
        let group = self.partition(key).group;
        (0..3).find(|at| self.sim.node(*at).worker.group(group).is_some_and(Group::leads)).unwrap()
    }

    /// The leader of a key's partition, and a follower.
    fn entrances(&self, key: &[u8]) -> [usize; 2] {
        [self.leader(key), (self.leader(key) + 1) % 3]
    }

    fn shared_key(&self, letters: &str) -> String {
        self.keys.client_key(Rights::from_letters(letters).unwrap()).unwrap()
    }

    /// Replaces the client by one with this key file. Returns whether node `at` accepts it.
    fn try_connect(&mut self, key: &str, at: usize) -> bool {
        let keys = KeyRing::from_file_text(key).unwrap();
        let config = EndpointConfig {
            local: LinkEnd { node: NodeId([0xad; 16]), boot: Boot::default() },
            role: keys.client_role(),
            network: NetworkId::of_cluster(DEFAULT_CLUSTER_NAME),
            keys,
            accepts: false,
            limits: link::Limits { levels: Some(Level::LATEST.window()), ..link::Limits::default() },
        };
        let mut client = Endpoint::new(config, self.sim.now, Rng::from_u64(self.sim.now.as_nanos()));
        client.connect(self.sim.now, addr(at));
        self.sim.admin = Some(client);
        self.link = None;
        (0..TURNS_MAX).any(|_| self.turn().is_empty() && self.link.is_some())
    }

    fn connect(&mut self, key: &str, at: usize) {
        assert!(self.try_connect(key, at), "the key is not accepted");
    }

    fn connect_as_root(&mut self) {
        self.connect(&self.shared_key("rwa"), 0);
    }

    /// Lets a turn pass, and returns the messages that the client has received.
    fn turn(&mut self) -> Vec<ServerMessage> {
        self.sim.pass(TURN);
        let mut messages = Vec::new();
        while let Some(event) = self.sim.admin.as_mut().unwrap().poll_event() {
            match event {
                LinkEvent::Up { link, .. } => self.link = Some(link),
                LinkEvent::Down { .. } => self.link = None,
                LinkEvent::Deliver { message, .. } => {
                    messages.extend(batch::messages(&message).map(Result::unwrap))
                }
                _ => {}
            }
        }
        messages
    }

    fn send(&mut self, message: &ClientMessage) {
        let client = self.sim.admin.as_mut().unwrap();
        client.send(self.sim.now, self.link.unwrap(), Class::Client, encode_whole(message)).unwrap();
    }

    /// Sends a message, and returns all that arrives in the first turn that brings any.
    fn exchange(&mut self, message: &ClientMessage) -> Vec<ServerMessage> {
        self.send(message);
        (0..TURNS_MAX).map(|_| self.turn()).find(|messages| !messages.is_empty()).expect("no reply")
    }

    fn request(&mut self, key: &[u8], body: RequestBody) -> ClientMessage {
        self.next_id += 1;
        let Partition { group, history, .. } = self.partition(key);
        ClientMessage::Request(Request { id: self.next_id, group, history, body })
    }

    /// Sends requests to a key's partition, all at once, and returns their outcomes in order.
    fn ask_all(&mut self, key: &[u8], bodies: &[RequestBody]) -> Vec<Outcome> {
        for body in bodies {
            let request = self.request(key, body.clone());
            self.send(&request);
        }
        let mut outcomes = BTreeMap::new();
        for _ in 0..TURNS_MAX {
            for message in self.turn() {
                let ServerMessage::Reply(reply) = message else { panic!("{message:?}") };
                outcomes.insert(reply.id, reply.outcome);
            }
            if outcomes.len() == bodies.len() {
                return outcomes.into_values().collect();
            }
        }
        panic!("a reply is missing: {outcomes:?}");
    }

    /// Asks a key's partition. As clients do, it asks again while the partition is busy.
    fn ask(&mut self, key: &[u8], body: RequestBody) -> Outcome {
        let is_final =
            |it: &Outcome| !matches!(it, Outcome::Refused(Refusal::Overloaded | Refusal::NotReady));
        let bodies = [body];
        (0..TURNS_MAX).map(|_| self.ask_all(key, &bodies).remove(0)).find(is_final).expect("no final reply")
    }

    fn open(&mut self, key: &[u8]) -> SessionId {
        match self.ask(key, command(&Command::OpenSession)) {
            Outcome::Opened { session } => session,
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, key: &Bytes, value: &'static str) {
        let session = self.open(key);
        let write = Write::Put { key: key.clone(), value: value.into() };
        let outcome = self.ask(key, command(&Command::Write { session, seq: 1, ack_below: 1, write }));
        assert_matches!(outcome, Outcome::Applied { .. });
    }

    /// The change that gives a user this grant and key.
    fn change(&self, name: &str, grant: Grant, key: Option<UserKey>) -> Change {
        let Grant { rights, databases, prefixes } = grant;
        let user = User {
            name: name.to_owned(),
            hashes: vec!["hash".to_owned()],
            rights,
            prefixes,
            databases,
            key,
            is_suspended: false,
        };
        let expected = self.sim.node(0).shared().entry(name).cloned();
        Change::User { name: name.to_owned(), expected, new: Some(UserEntry { user, replaces: None }) }
    }

    /// Makes a change without using the client, and waits until all nodes have it.
    fn configure(&mut self, change: Change) {
        let before = self.sim.node(0).shared().version;
        let at =
            (0..3).find(|at| self.sim.node(*at).worker.group(GroupId::DIRECTORY).unwrap().leads()).unwrap();
        let confirmation = ClientMessage::Admin { id: 0, request: AdminRequest::Confirm };
        let now = self.sim.now;
        let node = self.sim.nodes[at].as_mut().unwrap();
        for message in [ClientMessage::Configure { id: 0, change: Box::new(change) }, confirmation] {
            node.on_client_bytes(
                now,
                LinkId(u64::MAX),
                &Access::Shared(Rights::ALL),
                &encode_whole(&message),
            );
        }
        self.until(|sim| sim.live().all(|node| node.shared().version > before));
    }

    /// Adds a user, and returns its key file.
    fn add_user(&mut self, name: &str, words: &str, prefixes: &[&'static str]) -> String {
        let key = UserKey::new([self.sim.node(0).shared().users.len() as u8; 8]);
        let grant = Grant::from_words(words, prefixes.iter().map(|it| Bytes::from(*it)).collect()).unwrap();
        self.configure(self.change(name, grant, Some(key)));
        self.keys.user_key(key).unwrap()
    }

    /// Starts a watch of a prefix in a key's partition, and returns the request that waits for the next changes.
    fn watch(&mut self, key: &[u8], prefix: Bytes) -> RequestBody {
        let partition = self.partition(key);
        let pattern = Pattern::Prefix(prefix);
        let watch = |from| {
            let pattern = pattern.clone();
            command(&Query::Watch(Watch {
                wait_ms: 10_000,
                ..Watch::of(partition.slots(), partition.history, pattern, from)
            }))
        };
        let Outcome::Response(response) = self.ask(key, watch(None)) else { panic!("no watch") };
        let Response::Changes { next, .. } = *response else { panic!("{response:?}") };
        watch(Some(next))
    }
}

#[test]
fn revoking_a_key_or_shrinking_its_grant_ends_a_waiting_watch_and_spares_other_users() {
    let mut lab = Lab::start();
    let key = stored(5, "k");
    let other = lab.add_user("other", "read,db=5", &[]);
    let [leader, follower] = lab.entrances(&key);
    for (name, at, is_revoked) in [("a", leader, true), ("b", follower, true), ("c", follower, false)] {
        let file = lab.add_user(name, "read,db=5", &[]);
        lab.connect(&file, at);
        let poll = lab.watch(&key, stored(5, ""));
        let request = lab.request(&key, poll.clone());
        lab.send(&request);
        assert!((0..5).all(|_| lab.turn().is_empty()));

        let kept = lab.sim.node(0).shared().entry(name).unwrap().user.key.filter(|_| !is_revoked);
        let words = if is_revoked { "read,db=5" } else { "read,db=6" };
        lab.configure(lab.change(name, Grant::from_words(words, Vec::new()).unwrap(), kept));
        assert!(lab.turn().is_empty() && lab.link.is_none(), "the link is still open");
        assert_eq!(lab.sim.node(at).transport.endpoint().role_at(addr(ADMIN)), None);
        assert_eq!(lab.try_connect(&file, at), !is_revoked);
        if !is_revoked {
            assert_eq!(lab.ask(&key, poll), denied(Denial::Database(Database::new(5).unwrap())));
        }
    }
    lab.connect(&other, follower);
    assert_matches!(lab.ask(&key, RequestBody::Get { key: key.clone(), stale: false }), Outcome::Read { .. });
}

#[test]
fn a_suspended_users_key_is_refused_until_the_user_is_resumed() {
    let mut lab = Lab::start();
    let file = lab.add_user("shop", "read,db=5", &[]);
    lab.connect(&file, 1);
    for is_suspended in [true, false] {
        let expected = lab.sim.node(0).shared().entry("shop").cloned();
        let new = expected.clone().map(|old| UserEntry { user: User { is_suspended, ..old.user }, ..old });
        lab.configure(Change::User { name: "shop".to_owned(), expected, new });
        assert!(lab.turn().is_empty() && lab.link.is_none(), "the link is still open");
        assert_eq!(lab.try_connect(&file, 1), !is_suspended);
    }
}

#[test]
fn a_key_that_may_only_write_can_neither_compare_nor_count() {
    let mut lab = Lab::start();
    let key = stored(5, "k");
    let files = [lab.add_user("sensor", "write,db=5", &[]), lab.shared_key("w")];
    let refusals =
        [denied(Denial::Rights(Rights { read: true, ..Rights::NONE })), Outcome::Refused(Refusal::Forbidden)];
    for (file, refusal) in files.iter().zip(refusals) {
        for at in lab.entrances(&key) {
            lab.connect(file, at);
            lab.put(&key, SECRET);
            let session = lab.open(&key);
            let execute = |transaction| {
                command(&Call::Execute { session, seq: 1, ack_below: 1, transaction, remote: Vec::new() })
            };
            let delete_if = |test| {
                let conditions = vec![Condition { key: key.clone(), test }];
                execute(Transaction { conditions, ..Transaction::single(key.clone(), Action::Delete) })
            };
            let write = Write::Cas { key: key.clone(), expect: Expect::Absent, value: "x".into() };
            let bodies = [
                command(&Command::Write { session, seq: 1, ack_below: 1, write }),
                execute(Transaction::single(key.clone(), Action::Increment(0))),
                delete_if(Test::Value("guess".into())),
                delete_if(Test::AtLeast(1)),
                delete_if(Test::AtMost(1)),
            ];
            assert_eq!(lab.ask_all(&key, &bodies), vec![refusal.clone(); bodies.len()]);
        }
    }
}

#[test]
fn a_refusal_names_what_is_missing() {
    let mut lab = Lab::start();
    let file = lab.add_user("reader", "read,db=5", &["a/"]);
    lab.connect(&file, 0);
    let get = |database, name| RequestBody::Get { key: stored(database, name), stale: false };
    let bodies = [command(&Command::OpenSession), get(4, "a/"), get(5, "b"), get(5, "{haystack.claims.")];
    let denials = [
        Denial::Rights(Rights { write: true, ..Rights::NONE }),
        Denial::Database(Database::new(4).unwrap()),
        Denial::Prefix("b".into()),
        Denial::AllKeys,
    ];
    assert_eq!(lab.ask_all(b"", &bodies), denials.map(denied));
}

#[test]
fn only_a_writer_can_hold_a_place_in_the_queue_of_a_lock() {
    let mut lab = Lab::start();
    let key = stored(0, "lock");
    for (letters, is_forbidden) in [("r", true), ("rw", false)] {
        lab.connect(&lab.shared_key(letters), 0);
        let outcome = lab.ask(&key, command(&Query::AwaitTurn { key: key.clone(), wait_ms: 0, place: None }));
        assert_eq!(outcome == Outcome::Refused(Refusal::Forbidden), is_forbidden, "{outcome:?}");
    }
}
