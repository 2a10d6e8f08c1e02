//! `HAYSTACK.RESOLVE` tells the truth about an uncertain write, for as long as the cluster remembers it.

use haystack_core::config::Config;
use haystack_kit::LinkFault;

use super::*;
use crate::scenario::SECONDS;

/// Writes that create the key `@`. They reach their partition directly, forwarded, in a transaction and from a script.
const WRITES: [&str; 5] = [
    "SET @ 1",
    "SET @ 1 NX EX 9000",
    "HINCRBY @ n 1",
    "MULTI; INCR @; INCR @; EXEC",
    "EVAL return(redis.call('incr',KEYS[1])) 1 @",
];

/// Whether a network cut drops only the replies to the writes, or the writes themselves.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Applied,
    Lost,
}

/// Makes each of [`WRITES`] uncertain, and returns the keys with the commands that resolve them.
fn uncertain_writes(fate: Fate) -> (Store, Vec<(String, String)>) {
    let store = Settings { daemons: 2, replicas: 1, is_durable: true, ..Settings::default() }.start();
    let tag = TAGS.into_iter().find(|tag| store.leader(tag) == Some(1)).unwrap();
    let mut clients = Vec::new();
    for (number, write) in WRITES.into_iter().enumerate() {
        let mut redis = store.raw(0);
        // This opens the session, and shows the gateway where to forward the write.
        run(&mut redis, &write.replace('@', &format!("{tag}earlier{number}")));
        clients.push((redis, format!("{tag}{number}"), write));
    }
    let gateway = store.inspect(|world| world.gateway_hosts().start);
    let set_cut = |is_cut: bool| {
        store.with_cluster(|sim| {
            for peer in [0, gateway] {
                let (from, to) = if matches!(fate, Fate::Applied) { (1, peer) } else { (peer, 1) };
                if is_cut {
                    sim.world.net.inject(from, to, LinkFault::Cut);
                } else {
                    sim.world.net.revert(from, to, LinkFault::Cut);
                }
            }
        });
    };
    set_cut(true);
    for (redis, key, write) in &mut clients {
        let commands = write.replace('@', key);
        commands.split("; ").for_each(|line| assert!(redis.send(&encode(&Vec::from_iter(line.split(' '))))));
    }
    let ticket = |(mut redis, key, write): (Raw, String, &str)| {
        let error = write.split(';').fold(String::new(), |_, _| read(&mut redis));
        let start = error.find("HAYSTACK.RESOLVE").unwrap_or_else(|| panic!("{write}: {error}"));
        (key, error[start..].to_owned())
    };
    let tickets = clients.into_iter().map(ticket).collect();
    // The restart ends the links, which would otherwise retransmit the requests.
    store.with_cluster(|sim| sim.world.restart(1));
    set_cut(false);
    store.until("the partition to return", || ask(&mut store.raw(0), &format!("EXISTS {tag}")) == ":0");
    (store, tickets)
}

#[test]
#[ignore = "tests/run long"]
fn a_ticket_resolves_to_whether_its_write_was_applied() {
    for (fate, expected) in [(Fate::Applied, ":1"), (Fate::Lost, ":0")] {
        let (store, tickets) = uncertain_writes(fate);
        let redis = &mut store.raw(0);
        tickets.iter().for_each(|(_, resolve)| check(redis, resolve, expected));
        store.pass(3 * SECONDS);
        tickets.iter().for_each(|(key, _)| check(redis, &format!("EXISTS {key}"), expected));
    }
}

/// Advances all clocks, which is much cheaper than simulating that time, and lets the timers that became due run.
fn skip(store: &Store, minutes: u64) {
    store.with_cluster(|sim| {
        sim.world.hosts.iter_mut().for_each(|host| host.clock.jump(minutes * 60 * SECONDS))
    });
    store.pass(5 * SECONDS);
}

#[test]
#[ignore = "tests/run simulations"]
fn a_ticket_resolves_after_14_minutes_and_stays_uncertain_once_it_is_forgotten() {
    let (store, tickets) = uncertain_writes(Fate::Applied);
    store.inspect(|world| {
        let default = Config::new("n1", world.hosts[0].home, Vec::new());
        assert_eq!(world.scenario.session_ttl, default.session_ttl);
    });
    let (key, resolve) = &tickets[0];
    // The restarted leader counts a session as idle only from its first scan on.
    store.pass(2 * SECONDS);
    // Later writes make the gateway replace its idle session, which must stay open.
    for minutes in [2, 12] {
        skip(&store, minutes);
        check(&mut store.raw(0), &format!("SET {key}later 1"), "+OK");
    }
    check(&mut store.raw(0), resolve, ":1");
    skip(&store, 16);
    let reply = ask(&mut store.raw(0), &tickets[1].1);
    assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
}
