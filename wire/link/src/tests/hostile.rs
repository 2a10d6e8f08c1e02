//! Forged, replayed and foreign datagrams are counted, have no effect and are never amplified.

use std::assert_matches;
use std::net::SocketAddr;

use haystack_base::ids::{Boot, LinkEnd, NodeId};
use haystack_base::rng::Rng;

use super::super::responder::HALF_OPEN_PEER_RESERVE;
use super::super::*;
use super::harness::*;
use crate::datagram::{
    ConnectionId, DropReason, LongKind, Parameters, Peeked, VERSION, VERSIONS, Versions, peek,
};
use crate::frame::{Class, Extent, Frame, Part, put_ack, put_message};
use crate::keys::Role;
use crate::seal::{Envelope, LongSealer};

/// A process that sends hand-crafted handshake datagrams.
struct Stranger {
    end: LinkEnd,
    sealer: LongSealer,
    addr: SocketAddr,
    id: ConnectionId,
    random: [u8; 16],
}

impl Stranger {
    fn new(sim: &mut LinkSim, addr: SocketAddr) -> Self {
        let end = LinkEnd { node: NodeId(sim.rng.bytes()), boot: Boot(0) };
        let sealer = LongSealer::new(NETWORK, end, Role::Peer, sim.keys(), sim.rng.bytes()).unwrap();
        Self { end, sealer, addr, id: ConnectionId(sim.rng.u64() & !1), random: sim.rng.bytes() }
    }

    fn hello(&mut self, cookie: Option<&[u8]>, versions: Versions) -> Vec<u8> {
        let envelope = Envelope {
            kind: LongKind::Hello,
            version: VERSION,
            dst_cid: ConnectionId(0),
            src_cid: self.id,
            key_id: self.sealer.active_key(),
            receiver: None,
        };
        let random = Some(self.random);
        let parameters = Parameters {
            versions: Some(versions),
            features: Some(FEATURES),
            random,
            cookie,
            ..Parameters::default()
        };
        let mut out = Vec::new();
        self.sealer.seal(&mut out, &envelope, &parameters).unwrap();
        out
    }

    /// Sends a HELLO and returns the answers to its address.
    fn call(&mut self, sim: &mut LinkSim, cookie: Option<&[u8]>) -> Vec<Vec<u8>> {
        let hello = self.hello(cookie, VERSIONS);
        self.deliver(sim, &hello)
    }

    fn deliver(&self, sim: &mut LinkSim, datagram: &[u8]) -> Vec<Vec<u8>> {
        sim.record = Some(Vec::new());
        sim.inject(0, self.addr, datagram);
        sim.flush();
        let answers: Vec<_> = sim.record.take().unwrap();
        assert!(answers.iter().all(|wire| wire.to == self.addr), "only the packet's own source is answered");
        let out: usize = answers.iter().map(|wire| wire.message.len()).sum();
        assert!(out <= datagram.len(), "{out} bytes for {}", datagram.len());
        answers.into_iter().map(|wire| wire.message).collect()
    }

    fn cookie(&mut self, sim: &mut LinkSim) -> Vec<u8> {
        let mut answers = self.call(sim, None);
        assert_eq!(answers.len(), 1);
        let opened = self.sealer.open(&mut answers[0]).unwrap();
        assert_eq!(opened.header.kind, LongKind::Retry);
        opened.parameters.cookie.unwrap().to_vec()
    }
}

fn daemon(seed: u64, sealed: bool) -> LinkSim {
    let mut sim = LinkSim::new(seed, sealed);
    let setup = sim.peer();
    sim.add(setup);
    sim
}

fn address(number: u32) -> SocketAddr {
    SocketAddr::from(([10, 7, (number >> 8) as u8, number as u8], 1000))
}

#[test]
fn hello_from_an_unvalidated_address_gets_a_cookie_and_creates_no_state() {
    for sealed in [false, true] {
        let mut sim = daemon(1, sealed);
        for number in 0..1000 {
            let mut stranger = Stranger::new(&mut sim, address(number));
            stranger.cookie(&mut sim);
        }
        assert_eq!((sim.stats(0).half_open, sim.stats(0).links), (0, 0));
        // A cookie is valid only for its address, process and time window.
        let mut stranger = Stranger::new(&mut sim, address(1));
        let cookie = stranger.cookie(&mut sim);
        stranger.addr = address(2);
        stranger.call(&mut sim, Some(&cookie));
        let mut other = Stranger::new(&mut sim, address(1));
        other.call(&mut sim, Some(&cookie));
        assert_eq!(sim.stats(0).half_open, 0);
        stranger.addr = address(1);
        sim.run(11 * SECOND);
        stranger.call(&mut sim, Some(&cookie));
        assert_eq!((sim.stats(0).half_open, sim.stats(0).welcome_out), (0, 0));
    }
}

#[test]
fn half_open_handshakes_are_bounded_and_expire() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(2, sealed);
        let mut setup = sim.peer();
        setup.limits.half_open = 10;
        let limit = 10 + HALF_OPEN_PEER_RESERVE as u64;
        sim.add(setup);
        for number in 0..400 {
            let mut stranger = Stranger::new(&mut sim, address(number));
            let cookie = stranger.cookie(&mut sim);
            let answers = stranger.call(&mut sim, Some(&cookie));
            assert_eq!(answers.len(), usize::from(u64::from(number) < limit), "a WELCOME, or nothing");
            // A repeated HELLO takes no further slot.
            stranger.call(&mut sim, Some(&cookie));
            assert!(sim.stats(0).half_open <= limit);
        }
        assert_eq!(sim.stats(0).half_open, limit);
        assert_eq!(sim.stats(0).half_open_full, 2 * (400 - limit));
        let setup = sim.peer();
        sim.add(setup);
        sim.connect(1, 0);
        sim.run_until(15 * SECOND, "an honest one gets in", |sim| sim.is_established(0, 1));
        sim.run(11 * SECOND);
        assert_eq!((sim.stats(0).half_open, sim.stats(0).links), (0, 1));
    }
}

#[test]
fn peer_connects_when_the_half_open_limit_excludes_clients() {
    let mut sim = LinkSim::new(2, true);
    let mut setup = sim.peer();
    setup.limits.half_open = 0;
    sim.add(setup);
    let client = sim.client();
    let peer = sim.peer();
    let [client, peer] = [client, peer].map(|setup| sim.add(setup));
    for host in [client, peer] {
        sim.connect(host, 0);
    }
    sim.run(2 * SECOND);
    assert_eq!([client, peer].map(|host| sim.is_established(0, host)), [false, true]);
}

#[test]
fn hello_flood_does_not_starve_established_links() {
    let mut sim = LinkSim::pair(3, true);
    let hello = Stranger::new(&mut sim, address(1)).hello(None, VERSIONS);
    let link = sim.link(0, 1).unwrap();
    let endpoint = &mut sim.hosts[0].endpoint;
    for _ in 0..100 {
        endpoint.handle_datagram(sim.now, address(1), &mut hello.clone());
    }
    endpoint.send(sim.now, link, Class::Broadcast, Bytes::from_static(b"a vote")).unwrap();
    let mut buf = Vec::new();
    let first = [(); 2].map(|()| endpoint.poll_transmit(sim.now, &mut buf).unwrap().to);
    assert_eq!(first, [address(1), sim.hosts[1].addr]);
}

#[test]
fn handshakes_that_replace_each_other_leave_no_timers_behind() {
    let mut sim = daemon(3, true);
    let mut stranger = Stranger::new(&mut sim, address(1));
    let cookie = stranger.cookie(&mut sim);
    for _ in 0..100 {
        stranger.random = sim.rng.bytes();
        stranger.call(&mut sim, Some(&cookie));
        sim.now += MS;
    }
    assert_eq!((sim.stats(0).half_open, sim.hosts[0].endpoint.timers.len()), (1, 1));
    sim.run(11 * SECOND);
    assert_eq!((sim.stats(0).half_open, sim.hosts[0].endpoint.poll_timeout()), (0, None));
}

#[test]
fn replayed_datagrams_neither_redeliver_messages_nor_replace_the_session() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(3, sealed);
        sim.add_peers(2);
        sim.record = Some(Vec::new());
        sim.connect(0, 1);
        sim.run(SECOND);
        for class in Class::ALL {
            sim.send(0, 1, class, 3000).unwrap();
            sim.send(1, 0, class, 3000).unwrap();
        }
        sim.run(SECOND);
        let record = sim.record.take().unwrap();
        let heard = |sim: &LinkSim, host: usize| {
            let link = sim.hosts[host].links[0];
            sim.hosts[host].endpoint.remote(link).unwrap().last_heard
        };
        let before = (heard(&sim, 0), heard(&sim, 1), sim.checker.deliveries);
        for _ in 0..3 {
            for wire in &record {
                let host = usize::from(wire.to == sim.hosts[1].addr);
                sim.inject(host, wire.from, &wire.message);
                sim.flush();
            }
            sim.run(100 * MS);
        }
        let after = (heard(&sim, 0), heard(&sim, 1), sim.checker.deliveries);
        // Replayed HELLOs may provoke replies, but never complete a handshake.
        assert_eq!(before.2, after.2);
        for host in [0, 1] {
            assert_eq!(sim.stats(host).handshakes, 1, "an established session is not torn down");
            assert_eq!(sim.hosts[host].events.len(), 1);
        }
        sim.run(12 * SECOND);
        assert_eq!(sim.stats(1).half_open, 0);
        sim.send(0, 1, Class::Client, 100).unwrap();
        sim.run(SECOND);
        assert_eq!(sim.checker.deliveries, before.2 + 1);
    }
}

#[test]
fn replayed_older_hello_does_not_replace_a_newer_handshake() {
    let mut sim = LinkSim::pair(5, true);
    let caller = sim.hosts[0].addr;
    let called = sim.hosts[1].addr;
    // Replay the first handshake's HELLO while the second handshake is half-open.
    let mut hellos: Vec<Vec<u8>> = Vec::new();
    for _ in 0..2 {
        sim.record = Some(Vec::new());
        sim.hosts[0].endpoint.unreachable(sim.now, called);
        sim.run_until(SECOND, "a handshake that lacks its third leg", |sim| sim.stats(1).half_open == 1);
        for hello in &hellos {
            sim.inject(1, caller, hello);
        }
        sim.run(SECOND);
        let is_hello = |wire: &Wire| wire.from == caller && wire.message.len() == 1200;
        hellos.extend(sim.record.take().unwrap().into_iter().filter(is_hello).map(|wire| wire.message));
    }
    assert_eq!((sim.stats(1).handshakes, sim.stats(1).drop_unknown_connection), (3, 0));
}

#[test]
fn replayed_packets_do_not_refresh_liveness() {
    let mut sim = LinkSim::pair(4, true);
    sim.record = Some(Vec::new());
    for _ in 0..20 {
        sim.send(1, 0, Class::Client, 100).unwrap();
        sim.run(10 * MS);
    }
    let record = sim.record.take().unwrap();
    let link = sim.link(0, 1).unwrap();
    let before = sim.hosts[0].endpoint.remote(link).unwrap().last_heard;
    sim.run(SECOND);
    let from = sim.hosts[1].addr;
    for wire in record.iter().filter(|wire| wire.from == from) {
        sim.inject(0, from, &wire.message);
    }
    assert_eq!(sim.hosts[0].endpoint.remote(link).unwrap().last_heard, before);
    assert!(sim.stats(0).drop_duplicate >= 20);
}

#[test]
fn resets_are_rate_limited_and_smaller_than_their_trigger() {
    for sealed in [false, true] {
        let mut sim = daemon(5, sealed);
        let stranger = Stranger::new(&mut sim, address(1));
        let mut answers = 0;
        for _ in 0..1000 {
            let mut packet = vec![if sealed { 0x60 } else { 0x40 }, VERSION];
            packet.extend(sim.rng.bytes::<60>());
            packet[10] = 0;
            let len = 32 + sim.rng.below(30) as usize;
            let got = stranger.deliver(&mut sim, &packet[..len]);
            assert!(got.iter().all(|reset| reset.len() < len));
            assert!(got.iter().all(|reset| matches!(peek(reset), Ok(Peeked::Reset(_)))));
            answers += got.len();
        }
        assert_eq!(answers, 10);
        sim.run(2 * SECOND);
        let mut smallest = [0; 19];
        smallest[0] = if sealed { 0x60 } else { 0x40 };
        assert!(stranger.deliver(&mut sim, &smallest).is_empty());
        assert_eq!(sim.stats(0).reset_out + sim.stats(0).reset_suppressed, 1001);
        for number in 0..5000 {
            let stranger = Stranger::new(&mut sim, address(number));
            stranger.deliver(&mut sim, &[0x40; 60]);
        }
        sim.run(SECOND);
        assert!(sim.stats(0).reset_out <= 10 + 1024, "RESETs go to a bounded number of addresses");
    }
}

#[test]
fn only_an_authentic_reset_triggers_a_handshake() {
    let mut sim = LinkSim::pair(6, true);
    let link = sim.link(0, 1).unwrap();
    let (from, id) = {
        let path = sim.hosts[0].endpoint.link(link).unwrap().path.as_deref().unwrap();
        (path.agreed.addr, path.agreed.remote_id)
    };
    let hellos = sim.stats(0).hello_out;
    let mut forged = Vec::new();
    let other = keys::KeyRing::from_file_text(&keys::new_cluster_key([8; 32])).unwrap();
    let id = ConnectionId(id.0 & !1);
    assert!(datagram::put_reset(&mut forged, 100, id, NETWORK, &other));
    sim.inject(0, from, &forged);
    let mut stale = Vec::new();
    datagram::put_reset(&mut stale, 100, ConnectionId(4), NETWORK, &sim.keys());
    sim.inject(0, from, &stale);
    sim.flush();
    assert_eq!(sim.stats(0).hello_out, hellos);
    let mut real = Vec::new();
    datagram::put_reset(&mut real, 100, id, NETWORK, &sim.keys());
    // Repeated RESETs trigger only one HELLO.
    (0..20).for_each(|_| sim.inject(0, from, &real));
    sim.flush();
    assert_eq!(sim.stats(0).hello_out, hellos + 1);
    sim.send(0, 1, Class::Client, 10).unwrap();
    sim.run(SECOND);
    assert_eq!((sim.checker.deliveries, sim.hosts[0].events.len()), (1, 1), "RESET keeps the session");
}

#[test]
fn unsupported_version_gets_version_negotiation() {
    let mut sim = daemon(7, true);
    let mut stranger = Stranger::new(&mut sim, address(1));
    let mut future = stranger.hello(None, VERSIONS);
    future[1] = 9;
    let answers = stranger.deliver(&mut sim, &future);
    let expected =
        Peeked::VersionNegotiation { dst_cid: stranger.id, src_cid: ConnectionId(0), versions: VERSIONS };
    assert_eq!(peek(&answers[0]), Ok(expected));
    assert!(stranger.deliver(&mut sim, &future[..1199]).is_empty(), "a HELLO is never shorter");
    // The header has our version, but the advertised range has only future ones.
    let far = stranger.hello(None, Versions { min: 7, max: 9 });
    assert_eq!(peek(&stranger.deliver(&mut sim, &far)[0]), Ok(expected));
    // An overlapping range yields the common version.
    let wide = stranger.hello(None, Versions { min: 1, max: 9 });
    let answers = stranger.deliver(&mut sim, &wide);
    assert_matches!(peek(&answers[0]), Ok(Peeked::Long { version: VERSION, .. }));
}

#[test]
fn initiator_keeps_dialling_when_no_version_is_common() {
    let mut sim = daemon(8, false);
    let to = address(3);
    let now = sim.now;
    sim.record = Some(Vec::new());
    sim.hosts[0].endpoint.connect(now, to);
    sim.flush();
    let hello = sim.record.take().unwrap().remove(0).message;
    let Ok(Peeked::Long { src_cid, .. }) = peek(&hello) else { panic!("no HELLO") };
    let mut answer = Vec::new();
    datagram::put_version_negotiation(&mut answer, src_cid, ConnectionId(0), Versions { min: 5, max: 6 });
    let before = sim.stats(0).hello_out;
    (0..10).for_each(|_| sim.inject(0, to, &answer));
    assert_eq!((sim.stats(0).version_mismatch, sim.stats(0).hello_out), (10, before));
    sim.run(5 * SECOND);
    assert!(sim.stats(0).hello_out > before + 3);
}

/// Sends hand-crafted frames from host 0 to host 1.
fn say(sim: &mut LinkSim, frames: impl FnOnce(&mut Vec<u8>)) {
    sim.say(0, 1, frames);
}

#[test]
fn unknown_even_frame_types_are_skipped_and_odd_ones_end_the_link() {
    let mut sim = LinkSim::pair(9, true);
    let before = sim.stats(1).unknown_frames;
    for kind in (0x40..=0xfe).step_by(2) {
        say(&mut sim, |out| {
            Frame::Unknown { kind, body: b"grease" }.encode(out);
            Frame::Ping.encode(out);
            Frame::Unknown { kind, body: b"" }.encode(out);
        });
    }
    assert_eq!(sim.stats(1).unknown_frames - before, 2 * 96);
    sim.run(SECOND);
    assert_eq!(sim.stats(1).links, 1);
    say(&mut sim, |out| Frame::Unknown { kind: 0x41, body: b"" }.encode(out));
    assert_eq!(sim.hosts[1].downs(DownReason::Violation), 1);
    sim.run(SECOND);
    assert_eq!(sim.hosts[0].downs(DownReason::Closed), 1, "the remote received CLOSE");
}

#[test]
fn one_byte_fragments_count_their_bookkeeping_towards_reassembly_memory() {
    let mut sim = LinkSim::pair(10, true);
    for sequence in 0..100 {
        say(&mut sim, |out| {
            for at in 0..100 {
                let part = Part::Piece { offset: 1 + 2 * at };
                put_message(out, Class::Client, sequence, part, b"x", Extent::Delimited);
            }
        });
    }
    let kept = sim.kept(1);
    assert!(kept >= 100 * 100 * 64, "{kept} bytes for 10,000 pieces");
    let whole = |out: &mut Vec<u8>, sequence| {
        put_message(out, Class::Client, sequence, Part::Whole, &[b'x'; 300], Extent::Rest);
    };
    sim.hosts[1].fetching = false;
    (0..100).for_each(|sequence| say(&mut sim, |out| whole(out, sequence)));
    assert_eq!(sim.kept(1), 0);
}

#[test]
fn protocol_violation_ends_the_session_and_a_new_one_is_established() {
    type BadFrames = fn(&mut Vec<u8>);
    const WRONG_CRC: usize = 5;
    let violations: [BadFrames; 7] = [
        |out| {
            for at in 0..600 {
                let part = Part::Piece { offset: 1 + 2 * at };
                put_message(out, Class::Membership, 0, part, b"x", Extent::Delimited);
            }
        },
        |out| {
            put_ack(out, 100, 0, core::iter::once(1_000_000..=1_000_000));
        },
        |out| out.push(0x1f),
        |out| {
            let part = Part::Piece { offset: 5 << 20 };
            put_message(out, Class::Broadcast, 0, part, b"x", Extent::Rest);
        },
        |out| {
            let part = Part::Whole;
            put_message(out, Class::Client, 100_000, part, b"x", Extent::Rest);
        },
        |out| {
            let part = Part::Last { offset: 5, crc: 1 };
            put_message(out, Class::Bulk, 0, part, b"x", Extent::Delimited);
            let part = Part::Piece { offset: 0 };
            put_message(out, Class::Bulk, 0, part, b"12345", Extent::Rest);
        },
        |out| {
            let part = Part::Piece { offset: 0 };
            for sequence in 0..400 {
                let body = [7; 3000];
                put_message(out, Class::Membership, sequence, part, &body, Extent::Delimited);
            }
        },
    ];
    for (at, violation) in violations.into_iter().enumerate() {
        // Sealed associations omit the CRC of messages.
        let mut sim = LinkSim::pair(10 + at as u64, at != WRONG_CRC);
        say(&mut sim, violation);
        assert_eq!(sim.hosts[1].downs(DownReason::Violation), 1, "violation {at}");
        sim.run(2 * SECOND);
        assert!(sim.is_established(1, 0), "violation {at}: a new session follows");
        assert_eq!(sim.kept(1), 0);
    }
}

#[test]
fn endpoint_survives_arbitrary_datagrams() {
    for sealed in [false, true] {
        let mut sim = LinkSim::new(20, sealed);
        sim.add_peers(2);
        sim.record = Some(Vec::new());
        sim.connect(0, 1);
        for class in Class::ALL {
            sim.run(SECOND);
            sim.send(0, 1, class, 2000).unwrap();
        }
        sim.run(SECOND);
        let record = sim.record.take().unwrap();
        let mut rng = Rng::from_u64(77);
        for _ in 0..30_000 {
            let mut bytes = match rng.below(3) {
                0 => (0..rng.below(100)).map(|_| rng.u64() as u8).collect(),
                _ => record[rng.below(record.len() as u64) as usize].message.clone(),
            };
            for _ in 0..rng.below(4) {
                if !bytes.is_empty() {
                    let at = rng.below(bytes.len().min(100) as u64) as usize;
                    bytes[at] = rng.u64() as u8;
                }
            }
            if rng.chance(0.2) {
                bytes.truncate(rng.below(bytes.len() as u64 + 1) as usize);
            }
            let from = sim.hosts[0].addr;
            sim.inject(1, if rng.chance(0.5) { from } else { address(rng.below(100) as u32) }, &bytes);
            if rng.chance(0.01) {
                sim.run(MS);
            }
        }
        sim.run(30 * SECOND);
        sim.send(0, 1, Class::Client, 100).unwrap();
        sim.run(3 * SECOND);
        assert_eq!(sim.checker.deliveries, 5);
        assert_eq!(sim.hosts[1].links.len(), 1);
        assert!(sim.stats(1).dropped[DropReason::Authentic.index()] > 1000);
    }
}

#[test]
fn forged_packet_cannot_complete_a_handshake() {
    let mut sim = daemon(21, true);
    let mut stranger = Stranger::new(&mut sim, address(1));
    let cookie = stranger.cookie(&mut sim);
    let mut answers = stranger.call(&mut sim, Some(&cookie));
    let opened = stranger.sealer.open(&mut answers[0]).unwrap();
    assert_eq!(opened.header.kind, LongKind::Welcome);
    assert_eq!(opened.header.sender(), sim.hosts[0].end);
    let id = opened.header.src_cid;
    let mut forged = vec![0x60, VERSION];
    forged.extend(id.0.to_be_bytes());
    forged.extend([0; 40]);
    assert!(stranger.deliver(&mut sim, &forged).is_empty());
    stranger.addr = address(2);
    assert!(stranger.deliver(&mut sim, &forged).is_empty());
    assert_eq!((sim.stats(0).links, sim.stats(0).half_open), (0, 1), "still waiting for {:?}", stranger.end);
}
