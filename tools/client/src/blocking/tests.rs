//! The blocking driver against a fake daemon on a real loopback socket.

use std::assert_matches;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use haystack_client_core::{Error, Ticket, Wait};
use haystack_fake::Script;
use haystack_fake::cluster::Cluster;
use haystack_wire::Instant;
use haystack_wire::datagram::Levels;
use haystack_wire::ids::{NetworkId, NodeId};
use haystack_wire::keys::{KeyRing, Rights, new_cluster_key};
use haystack_wire::level::Level;
use haystack_wire::link::{EndpointConfig, FEATURES, Limits};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::{Expect, Reply, RequestBody};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::driver::Driver;
use super::{CasOutcome, Connection, Options, Resolved};
use crate::core::{AdminTarget, Answer, Operation};
use crate::event_loop::{self, EventLoop};

type Daemon = haystack_fake::Daemon<Store>;

/// A one-node cluster with four partitions.
struct Store {
    cluster: Cluster,
    /// While set, requests are applied but not answered, except those that open a session.
    is_silent: bool,
}

impl Script for Store {
    fn answer(&mut self, _: NodeId, message: ClientMessage) -> Option<ServerMessage> {
        match message {
            ClientMessage::Request(request) => {
                let reply = Reply { id: request.id, hint: None, outcome: self.cluster.perform(&request) };
                let is_open = matches!(&request.body, RequestBody::Command(bytes) if bytes.len() == 1);
                (is_open || !self.is_silent).then_some(ServerMessage::Reply(reply))
            }
            ClientMessage::MapRequest { id, .. } => {
                Some(ServerMessage::Map { id, map: self.cluster.map.clone() })
            }
            ClientMessage::Maintain { .. }
            | ClientMessage::ReadQuarantine { .. }
            | ClientMessage::SetMode { .. }
            | ClientMessage::Configure { .. }
            | ClientMessage::ReadConfig { .. }
            | ClientMessage::ReadActions { .. }
            | ClientMessage::DeletesPrefix { .. }
            | ClientMessage::Inspect { .. } => None,
            ClientMessage::Admin { id, request } => {
                Some(ServerMessage::Admin { id, reply: AdminReply::Done(format!("{request:?}")) })
            }
        }
    }
}

fn start_daemon(bind: &str, keys: KeyRing) -> Daemon {
    let socket =
        UdpSocket::bind(bind).expect("these tests need both 127.0.0.1 and ::1 on the loopback interface");
    let addr = socket.local_addr().unwrap();
    let node = NodeId([addr.port() as u8; 16]);
    let store = Store { cluster: Cluster::new(1, 4, &[(node, addr)]), is_silent: false };
    let config =
        EndpointConfig { keys, network: NetworkId::of_cluster("test"), ..haystack_fake::config(node) };
    Daemon::start(socket, config, Arc::new(Mutex::new(store)))
}

fn options(daemon: &Daemon) -> Options {
    Options::new([daemon.addr.to_string()]).cluster("test").timeout(Duration::from_secs(20))
}

/// Starts a daemon without encryption, and connects to it.
fn connected() -> (Daemon, Connection) {
    let daemon = start_daemon("127.0.0.1:0", KeyRing::empty());
    let connection = Connection::connect(options(&daemon)).unwrap();
    (daemon, connection)
}

#[test]
fn threads_can_share_a_client_and_dropping_the_last_clone_closes_its_sessions() {
    let daemon = start_daemon("127.0.0.1:0", KeyRing::empty());
    let client = crate::BlockingClient::connect(options(&daemon)).unwrap();
    let write_and_read = |client: crate::BlockingClient, key: String| {
        let version = client.put(&key, vec![7; 100_000]).unwrap();
        let found = client.get(&key).unwrap().unwrap();
        assert_eq!((found.value.len(), found.version), (100_000, version));
    };
    std::thread::scope(|scope| {
        for (client, number) in std::iter::repeat_n(client.clone(), 4).zip(0..) {
            scope.spawn(move || write_and_read(client, format!("key{number}")));
        }
    });
    assert!(daemon.script(|store| store.cluster.sessions()) > 0);
    drop(client);
    assert_eq!(daemon.script(|store| store.cluster.sessions()), 0);
}

#[test]
fn a_host_name_is_resolved_again_after_all_daemons_move() {
    static PLACE: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
    let start = || {
        let daemon = start_daemon("127.0.0.1:0", KeyRing::empty());
        *PLACE.lock().unwrap() = vec![daemon.addr];
        daemon
    };
    let first = start();
    let options = Options::new(["store.example"]).cluster("test").timeout(Duration::from_secs(20));
    let (timeout, config, names) = options.resolve_by(|_| Ok(PLACE.lock().unwrap().clone())).unwrap();
    let mut connection = Connection::start(Driver::new(
        EventLoop::new(NodeId, config, names, crate::SendErrors::default(), None).unwrap(),
        timeout,
        16,
    ))
    .unwrap();
    assert_eq!(connection.get("a"), Ok(None));
    drop(first);
    let _second = start();
    // Make the next name lookup due at once.
    connection.driver().io.names.next = Instant::ZERO;
    assert_eq!(connection.get("a"), Ok(None));
}

/// Makes a write that is applied but not answered. The daemon stays silent afterwards.
fn unanswered(daemon: &Daemon, connection: &mut Connection) -> Ticket {
    connection.put("a", "0").unwrap();
    daemon.script(|store| store.is_silent = true);
    connection.set_timeout(Duration::from_millis(100));
    match connection.put("a", "1") {
        Err(Error::Unknown(ticket)) => ticket,
        other => panic!("must be unknown: {other:?}"),
    }
}

#[test]
fn each_blocking_call_returns_its_result() {
    let (daemon, mut connection) = connected();
    assert_eq!(connection.get("a").unwrap(), None);
    let version = connection.put("a", "1").unwrap();
    let found = connection.get("a").unwrap().unwrap();
    assert_eq!((found.value, found.version), (Bytes::from("1"), version));
    let outcome = connection.cas("a", Expect::Absent, "2").unwrap();
    assert_matches!(outcome, CasOutcome::Mismatch { actual: Some(actual) } if actual.version == version);
    assert_matches!(connection.cas("a", Expect::Version(version), "2").unwrap(), CasOutcome::Written(_));
    assert_eq!(connection.get_stale("a").unwrap().found.unwrap().value, "2");
    let last = connection.get("a").unwrap().unwrap().version;
    assert_eq!(connection.delete("a").unwrap().previous, Some(last));
    assert_eq!(connection.map().unwrap().partitions.len(), 4);
    let reply = connection.admin(AdminTarget::Address(daemon.addr), AdminRequest::AbandonOldData).unwrap();
    assert_eq!(reply, AdminReply::Done("AbandonOldData".into()));
    assert_eq!(connection.outstanding(), 0);
}

#[test]
fn a_connection_still_works_after_moving_to_another_thread() {
    let (_daemon, mut connection) = connected();
    connection.put("a", "1").unwrap();
    let thread = std::thread::spawn(move || connection.get("a").unwrap().unwrap().value);
    assert_eq!(thread.join().unwrap(), "1");
}

#[test]
fn dropping_a_connection_closes_its_sessions() {
    let (daemon, mut connection) = connected();
    connection.pipeline((0..100).map(|n| Operation::put(format!("{n}"), "v"))).unwrap();
    assert_eq!(daemon.script(|store| store.cluster.sessions()), 4);
    drop(connection);
    assert_eq!(daemon.script(|store| store.cluster.sessions()), 0);
}

#[test]
fn dropping_a_connection_does_not_hang_on_a_silent_daemon() {
    let (daemon, mut connection) = connected();
    connection.put("a", "1").unwrap();
    daemon.script(|store| store.is_silent = true);
    let begun = event_loop::now();
    drop(connection);
    let took = event_loop::now() - begun;
    assert!(took < Duration::from_secs(2), "{took:?}");
}

#[test]
fn an_unknown_write_can_be_resolved_after_its_connection_is_dropped() {
    let (daemon, mut connection) = connected();
    let ticket = unanswered(&daemon, &mut connection);
    daemon.script(|store| store.is_silent = false);
    drop(connection);
    let mut other = Connection::connect(options(&daemon)).unwrap();
    assert_matches!(other.resolve(&ticket).unwrap(), Resolved::Applied { .. });
}

#[test]
fn a_pipeline_returns_every_outcome_in_order() {
    let (_daemon, mut connection) = connected();
    let other = connection.submit(Operation::put("other", "x")).unwrap();
    let key = |n: u32| format!("key-{n}");
    let too_long = Operation::get(vec![0; 100_000]);
    let puts = (0..9_999).map(|n| Operation::put(key(n), n.to_string())).chain([too_long]);
    let ends = connection.pipeline(puts).unwrap();
    assert!(ends[..9_999].iter().all(|end| matches!(end, Ok(Answer::Applied { .. }))));
    assert_matches!(ends[9_999], Err(Error::Usage(_)));
    let ends = connection.pipeline((0..9_999).map(|n| Operation::get(key(n)))).unwrap();
    for (n, end) in ends.into_iter().enumerate() {
        let Ok(Answer::Read { found: Some(found), .. }) = end else { panic!("{n}: {end:?}") };
        assert_eq!(found.value, n.to_string());
    }
    let left = connection.completion(Duration::from_secs(20)).unwrap().unwrap();
    assert_eq!(left.op, other);
    assert_eq!(connection.completion(Duration::from_secs(20)).unwrap(), None);
}

#[test]
fn scanning_all_pages_returns_every_key() {
    let (_daemon, mut connection) = connected();
    connection.pipeline((0..500).map(|n| Operation::put(format!("{n}"), "v"))).unwrap();
    let mut keys = Vec::new();
    for partition in connection.map().unwrap().partitions {
        let mut after = None;
        loop {
            let page = connection.scan(partition.slots(), after.clone(), 200).unwrap();
            keys.extend(page.pairs.into_iter().map(|pair| pair.key));
            after = keys.last().cloned();
            if !page.more {
                break;
            }
        }
    }
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 500);
}

#[test]
fn a_1_mb_value_round_trips() {
    let (_daemon, mut connection) = connected();
    let value: Vec<u8> = (0..1_000_000_u32).map(|n| n as u8).collect();
    connection.put("large", &value).unwrap();
    assert_eq!(connection.get("large").unwrap().unwrap().value, value);
}

#[test]
fn an_unanswered_write_times_out_as_unknown_and_can_be_resolved() {
    let (daemon, mut connection) = connected();
    let ticket = unanswered(&daemon, &mut connection);
    assert_matches!(connection.get("a"), Err(Error::Timeout(_)));
    daemon.script(|store| store.is_silent = false);
    connection.set_timeout(Duration::from_secs(20));
    assert_matches!(connection.resolve(&ticket).unwrap(), Resolved::Applied { .. });
    let never = Ticket { seq: ticket.seq + 1, ..ticket };
    assert_eq!(connection.resolve(&never).unwrap(), Resolved::NeverApplies);
}

#[test]
fn a_daemon_of_an_incompatible_release_is_reported_without_waiting_for_the_timeout() {
    let later = Level::LATEST.number() + 1;
    let old = Limits { features: FEATURES >> 1, ..Limits::default() };
    let new = Limits { levels: Some(Levels { oldest: later, latest: later + 1 }), ..Limits::default() };
    for (limits, wait, remedy) in [
        (old, Wait::DaemonUpgrade, "it needs an upgrade of haystackd"),
        (new, Wait::ClientUpgrade, "it needs an upgrade of this client"),
    ] {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let node = NodeId([1; 16]);
        let cluster = Cluster::new(1, 4, &[(node, socket.local_addr().unwrap())]);
        let network = NetworkId::of_cluster("test");
        let config = EndpointConfig { limits, network, ..haystack_fake::config(node) };
        let daemon = Daemon::start(socket, config, Arc::new(Mutex::new(Store { cluster, is_silent: false })));
        let error = Connection::connect(options(&daemon).timeout(Duration::from_secs(3600))).err().unwrap();
        assert_eq!(error, Error::Unreachable(wait));
        assert!(error.to_string().contains(remedy), "{error}");
        let mut lazy = Connection::open(options(&daemon).timeout(Duration::from_secs(3600))).unwrap();
        assert_eq!(lazy.put("a", "1"), Err(Error::Unreachable(wait)));
        assert_eq!(lazy.status().err(), Some(Error::Unreachable(wait)));
    }
}

#[test]
fn an_encrypted_cluster_accepts_a_client_only_with_a_key() {
    let cluster = KeyRing::from_file_text(&new_cluster_key([5; 32])).unwrap();
    let rights = Rights::from_letters("rw").unwrap();
    let client = KeyRing::from_file_text(&cluster.client_key(rights).unwrap()).unwrap();
    let daemon = start_daemon("127.0.0.1:0", cluster);
    let mut connection = Connection::connect(options(&daemon).keys(client)).unwrap();
    connection.put("a", "1").unwrap();
    let refused = Connection::connect(options(&daemon).timeout(Duration::from_millis(200)));
    assert_eq!(refused.err(), Some(Error::Unreachable(Wait::Connection)));
}

#[test]
fn a_running_client_follows_its_key_file_to_a_rotated_key() {
    let [old, new] = [5, 6].map(|byte| KeyRing::from_file_text(&new_cluster_key([byte; 32])).unwrap());
    let file = tempfile::NamedTempFile::new().unwrap();
    let store_key = |cluster: &KeyRing| fs::write(&file, cluster.client_key(Rights::ALL).unwrap()).unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let node = NodeId([1; 16]);
    let cluster = Cluster::new(1, 4, &[(node, socket.local_addr().unwrap())]);
    let store = Arc::new(Mutex::new(Store { cluster, is_silent: false }));
    let start = |keys| {
        let network = NetworkId::of_cluster("test");
        let config = EndpointConfig { keys, network, ..haystack_fake::config(node) };
        Daemon::start(socket.try_clone().unwrap(), config, Arc::clone(&store))
    };

    store_key(&old);
    let daemon = start(old);
    let options = options(&daemon).timeout(Duration::from_secs(600)).key_file(&file).unwrap();
    let mut connection = Connection::connect(options.clone()).unwrap();
    let client = crate::BlockingClient::connect(options).unwrap();
    let version = connection.put("a", "1").unwrap();

    store_key(&new);
    drop(daemon);
    let _daemon = start(new);
    assert_eq!(client.get("a").unwrap().unwrap().version, version);
    assert!(connection.put("a", "2").unwrap() > version);
}

#[test]
fn the_error_of_a_missing_or_invalid_key_file_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.key");
    let error = || Options::new(["127.0.0.1"]).key_file(&path).unwrap_err();
    assert_matches!(error(), Error::Io { kind: io::ErrorKind::NotFound, .. });
    fs::write(&path, "# No key.\n").unwrap();
    let said = error().to_string();
    assert!(said.contains("app.key: the key file contains no key"), "{said}");
}

#[test]
fn a_connection_works_over_ipv6() {
    let daemon = start_daemon("[::1]:0", KeyRing::empty());
    let mut connection = Connection::connect(options(&daemon)).unwrap();
    connection.put("a", "1").unwrap();
}

#[test]
fn a_submitted_operation_progresses_between_calls() {
    let (daemon, mut connection) = connected();
    let mut other = Connection::connect(options(&daemon)).unwrap();
    let op = connection.submit(Operation::put("a", "1")).unwrap();
    // Leave the first connection idle until the second one sees its write.
    while other.get("a").unwrap().is_none() {}
    let completion = connection.completion(Duration::from_secs(20)).unwrap().unwrap();
    assert!(completion.op == op && completion.outcome.is_ok());
}
