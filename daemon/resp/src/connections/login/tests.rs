use std::net::SocketAddr;

use haystack_commands::limits::PASSWORDS_WAITING_MAX;
use haystack_wire::Instant;
use haystack_wire::rng::Rng;

use crate::{Config, ConnectionId, Gateway, Pool, Port, Users};

/// The hashes of the passwords `right` and `other`, with few iterations, and of the token `test`.
const RIGHT: &str = "pbkdf2-sha256:1000:01010101010101010101010101010101:\
                     2e451ad8a887f04b0b6ac980a118bf0c903482fcbc9d68c822980e037262e652";
const OTHER: &str = "pbkdf2-sha256:1000:02020202020202020202020202020202:\
                     ce7f82d7457f08636f197b6cc25cbc01219277e4a04613de77ed393a14f84fca";
const TOKEN: &str = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
const HOST: &str = "10.0.0.1";

/// A connection and the index of its gateway.
type Client = (usize, ConnectionId);

/// Two gateways, which get the connections in turn. The test decides when a password is verified.
struct Daemon {
    pool: Pool,
    gateways: [Gateway; 2],
    accepted: usize,
}

impl Daemon {
    fn new() -> Self {
        let users = Users::parse(&format!("web {RIGHT} read\nops {OTHER} read\nbot {TOKEN} read")).ok();
        let pool = Pool::new(2);
        let config = Config { users, sentinel_auth: true, ..Config::default() };
        let gateways = [0, 1].map(|index| {
            let client = haystack_client_core::Config::new(vec![SocketAddr::from(([127, 0, 0, 1], 7400))]);
            Gateway::in_pool(pool.clone(), index, config.clone(), client, Instant::ZERO, Rng::from_u64(1))
                .unwrap()
        });
        Self { pool, gateways, accepted: 0 }
    }

    fn connect(&mut self, port: Port, host: &str, commands: &str) -> Client {
        let at = self.accepted % 2;
        let address = SocketAddr::new(host.parse().unwrap(), 1);
        self.accepted += 1;
        let client = (at, self.gateways[at].handle_connect(port, address, address).unwrap());
        self.send(client, commands);
        client
    }

    fn open(&mut self, commands: &str) -> Client {
        self.connect(Port::Standalone, HOST, commands)
    }

    fn send(&mut self, (at, id): Client, commands: &str) {
        self.gateways[at].handle_input(id, (commands.replace("; ", "\n") + "\n").as_bytes());
        self.gateways[at].run(Instant::ZERO, 0);
    }

    /// The first word of each line of the new replies.
    fn replies(&mut self, (at, id): Client) -> String {
        self.gateways[at].run(Instant::ZERO, 0);
        let output = String::from_utf8(self.gateways[at].output(id).to_vec()).unwrap();
        self.gateways[at].handle_sent(id, output.len());
        output.lines().filter_map(|line| line.split(' ').next()).collect::<Vec<_>>().join(" ")
    }

    /// Verifies up to `count` passwords.
    fn verify(&mut self, count: usize) {
        for attempt in (0..count).map_while(|_| self.pool.poll_attempt()) {
            self.pool.handle_verdict(attempt.verify());
            for gateway in &mut self.gateways {
                gateway.resume_logins();
                gateway.run(Instant::ZERO, 0);
            }
        }
    }

    fn reload(&mut self, file: &str) {
        self.gateways.iter_mut().for_each(|gateway| gateway.set_users(Users::parse(file).unwrap()));
    }

    /// Fills the queue with wrong passwords of the user `web`.
    fn flood(&mut self, host: impl Fn(usize) -> String) -> Vec<Client> {
        let guess = |at| self.connect(Port::Standalone, &host(at), &format!("AUTH web guess{at}"));
        (0..PASSWORDS_WAITING_MAX).map(guess).collect()
    }
}

#[test]
fn pipeline_waits_behind_its_login_on_every_port_while_other_clients_are_served() {
    for port in [Port::Standalone, Port::Cluster, Port::Sentinel] {
        for (login, reply) in [("AUTH web", "+OK"), ("HELLO 3 AUTH web", "%7")] {
            let mut daemon = Daemon::new();
            let client =
                daemon.connect(port, HOST, &format!("PING; {login} wrong; PING; {login} right; PING"));
            assert_eq!(daemon.replies(client), "-NOAUTH");
            assert!(daemon.gateways[0].poll_has_attempts() && !daemon.gateways[0].poll_has_attempts());
            for other in [(); 2].map(|()| daemon.connect(port, HOST, "AUTH bot test; PING")) {
                assert_eq!(daemon.replies(other), "+OK +PONG");
            }
            daemon.verify(1);
            assert_eq!(daemon.replies(client), "-WRONGPASS -NOAUTH");
            daemon.verify(1);
            let replies = daemon.replies(client);
            assert!(replies.starts_with(reply) && replies.ends_with(" +PONG"), "{port:?}: {replies}");
        }
    }
}

#[test]
fn equal_logins_share_one_hash_and_later_ones_need_none() {
    for (command, reply) in [("AUTH web right", "+OK"), ("AUTH web stale", "-WRONGPASS")] {
        let mut daemon = Daemon::new();
        let mut clients: Vec<_> = (0..1000).map(|_| daemon.open(command)).collect();
        let running = daemon.pool.poll_attempt().unwrap();
        clients.push(daemon.open(command));
        daemon.pool.handle_verdict(running.verify());
        daemon.gateways.iter_mut().for_each(Gateway::resume_logins);
        clients.push(daemon.open(command));
        // One run advances only some of the connections.
        (0..2).for_each(|_| daemon.gateways.iter_mut().for_each(|it| it.run(Instant::ZERO, 0)));
        assert!(clients.into_iter().all(|client| daemon.replies(client) == reply));
        assert!(daemon.pool.poll_attempt().is_none());
    }
}

#[test]
fn failures_wait_and_are_answered_alike_whether_or_not_the_user_exists() {
    let mut daemon = Daemon::new();
    // The decoy is derived from one of these passwords, and the verdict for one user must not serve another.
    daemon.open("AUTH web right; AUTH ops other");
    daemon.verify(2);
    for login in
        ["web other", "ops right", "bot right", "bot other", "nobody right", "nobody other", "we bright"]
    {
        let client = daemon.open(&format!("AUTH {login}"));
        assert_eq!(daemon.replies(client), "", "{login}");
        daemon.verify(1);
        assert_eq!(daemon.replies(client), "-WRONGPASS", "{login}");
    }
    daemon.flood(|_| HOST.to_owned());
    for name in ["web", "bot", "nobody"] {
        let client = daemon.open(&format!("AUTH {name} {}", "x".repeat(1025)));
        assert_eq!(daemon.replies(client), "-WRONGPASS");
    }
    assert_eq!(daemon.gateways.each_ref().map(|it| it.stats().auth_failures).iter().sum::<u64>(), 10);
}

#[test]
fn file_of_tokens_needs_no_slow_hash() {
    let mut daemon = Daemon::new();
    daemon.reload(&format!("bot {TOKEN} read"));
    let client = daemon.open("AUTH bot wrong; AUTH nobody test; AUTH bot test");
    assert_eq!(daemon.replies(client), "-WRONGPASS -WRONGPASS +OK");
}

#[test]
fn flood_delays_another_source_or_name_by_one_hash() {
    let rotating = |at| format!("2001:db8::{at}");
    let fixed = |_| "::ffff:10.0.0.1".to_owned();
    for (flooder, host, login) in [
        (fixed as fn(usize) -> String, "::ffff:10.0.0.2", "AUTH web right"),
        (fixed, HOST, "AUTH ops other"),
        (rotating, "2001:db8:0:1::1", "AUTH web right"),
    ] {
        let mut daemon = Daemon::new();
        let flood = daemon.flood(flooder);
        let excess = daemon.connect(Port::Standalone, &flooder(99), "AUTH web more; PING");
        assert_eq!(daemon.replies(excess), "-TRYAGAIN -NOAUTH");
        let client = daemon.connect(Port::Standalone, host, login);
        daemon.verify(2);
        assert_eq!(daemon.replies(client), "+OK");
        assert_eq!(daemon.replies(flood[flood.len() - 1]), "-TRYAGAIN", "it was displaced");
        daemon.verify(usize::MAX);
        assert!(flood[..flood.len() - 1].iter().all(|client| daemon.replies(*client) == "-WRONGPASS"));
    }
}

#[test]
fn verified_password_passes_a_full_queue_even_after_a_reload() {
    let mut daemon = Daemon::new();
    daemon.open("AUTH web right");
    daemon.verify(1);
    daemon.flood(|_| HOST.to_owned());
    daemon.reload(&format!("web {RIGHT} read,write"));
    let client = daemon.open("AUTH web right");
    assert_eq!(daemon.replies(client), "+OK");
}

#[test]
fn login_is_judged_by_the_users_at_its_end() {
    for (file, password, expected) in [
        (format!("web {RIGHT} read app/"), "right", "+OK -NOPERM"),
        (format!("web {OTHER} read app/"), "other", "+OK -NOPERM"),
        (format!("web {TOKEN} read app/"), "test", "+OK -NOPERM"),
        (format!("web {OTHER} read"), "right", "-WRONGPASS -NOAUTH"),
        (format!("ops {RIGHT} read"), "right", "-WRONGPASS -NOAUTH"),
        (String::new(), "right", "-WRONGPASS -NOAUTH"),
    ] {
        let mut daemon = Daemon::new();
        let client = daemon.open(&format!("AUTH web {password}; GET secret"));
        daemon.reload(&file);
        daemon.verify(2);
        assert_eq!(daemon.replies(client), expected, "{file}");
    }
}

#[test]
fn revocation_closes_a_connection_that_waits_to_change_its_user() {
    let mut daemon = Daemon::new();
    let client @ (at, id) = daemon.open("AUTH bot test; AUTH web right; PING");
    daemon.reload(&format!("web {RIGHT} read"));
    assert_eq!(daemon.replies(client), "+OK -NOAUTH");
    assert!(daemon.gateways[at].is_finished(id));
}

#[test]
fn closed_connection_is_freed_at_once_and_its_verdict_serves_the_next() {
    let mut daemon = Daemon::new();
    let (at, id) = daemon.open("AUTH web right");
    daemon.gateways[at].handle_disconnect(id);
    assert_eq!(daemon.gateways[at].stats().connections, 0);
    daemon.verify(1);
    let client = daemon.open("AUTH web right");
    assert_eq!(daemon.replies(client), "+OK");
}

#[test]
fn half_closed_connection_gets_its_replies() {
    let mut daemon = Daemon::new();
    let client @ (at, id) = daemon.open("AUTH web right; PING");
    daemon.gateways[at].handle_input(id, &[]);
    assert_eq!(daemon.replies(client), "");
    daemon.verify(1);
    assert_eq!(daemon.replies(client), "+OK +PONG");
    assert!(daemon.gateways[at].is_finished(id));
}

#[test]
fn stopping_gateway_does_not_wait_for_a_login() {
    let mut daemon = Daemon::new();
    let client @ (at, id) = daemon.open("AUTH web right; PING");
    daemon.gateways[at].stop(Instant::ZERO);
    assert_eq!(daemon.replies(client), "");
    assert!(daemon.gateways[at].is_finished(id));
}

#[test]
fn waiting_login_gives_way_at_the_connection_limit() {
    let mut daemon = Daemon::new();
    daemon.pool.set_capacity(crate::ConnectionLimit { count: 2, ..Default::default() }, 0);
    let [(at, id), _, client] = ["AUTH web a", "AUTH web b", "AUTH bot test"].map(|it| daemon.open(it));
    assert!(daemon.gateways[at].is_abandoned(id));
    assert_eq!(daemon.replies(client), "+OK");
}

#[test]
fn connection_that_has_logged_out_gives_way_at_the_connection_limit() {
    let mut daemon = Daemon::new();
    daemon.pool.set_capacity(crate::ConnectionLimit { count: 2, ..Default::default() }, 0);
    let [client @ (at, id), _] = ["AUTH bot test"; 2].map(|it| daemon.open(it));
    assert!(!daemon.gateways[at].has_room());
    daemon.send(client, "RESET");
    daemon.open("AUTH bot test");
    assert!(daemon.gateways[at].is_abandoned(id));
}

#[test]
fn login_in_a_transaction_aborts_it_and_keeps_the_user() {
    let mut daemon = Daemon::new();
    let client =
        daemon.open("AUTH bot test; MULTI; AUTH web right; HELLO 3 AUTH web right; EXEC; ACL WHOAMI");
    assert_eq!(daemon.replies(client), "+OK +OK -ERR -ERR -EXECABORT $3 bot");
    assert!(daemon.pool.poll_attempt().is_none());
}
