//! Batching of queued messages.

use bytes::BufMut;
use haystack_base::codec::{Decode, DecodeError, Encode, Reader, put_bytes, put_varint};
use haystack_base::rope::Rope;
use haystack_kit::Faults;

use super::super::*;
use super::harness::*;
use crate::batch;
use crate::frame::{Class, Extent, Part, put_message};

/// A numbered message. Like every message, it starts with a tag other than 0.
#[derive(Clone, Debug)]
struct Request {
    id: u64,
    body: Bytes,
}

impl Encode for Request {
    fn encode<B: BufMut>(&self, out: &mut B) {
        out.put_u8(1);
        out.put_u32(self.id as u32);
        put_bytes(out, &self.body);
    }

    fn encode_shared(&self, out: &mut Rope) {
        out.own().put_u8(1);
        out.own().put_u32(self.id as u32);
        put_varint(out.own(), self.body.len() as u64);
        out.push(&self.body);
    }
}

impl Decode for Request {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        assert_eq!(reader.u8("tag")?, 1);
        Ok(Self { id: reader.u32("id")?.into(), body: reader.bytes(usize::MAX, "body")? })
    }
}

/// Creates a daemon and a connected client . Their events stay queued until [`fetch`] polls them.
fn pair(seed: u64) -> LinkSim {
    pair_with(seed, Limits::default())
}

/// Like [`pair`], with these limits for the daemon.
fn pair_with(seed: u64, daemon: Limits) -> LinkSim {
    let mut sim = LinkSim::new(seed, true);
    sim.add(Setup { limits: daemon, ..sim.peer() });
    sim.add(sim.client());
    sim.connect(1, 0);
    sim.run(2 * SECOND);
    sim.hosts.iter_mut().for_each(|host| host.fetching = false);
    sim
}

fn say(sim: &mut LinkSim, from: usize, id: u64, len: usize) -> Result<(), SendError> {
    let message = Request { id, body: vec![id as u8; len].into() };
    let link = sim.link(from, 1 - from).unwrap();
    sim.hosts[from].endpoint.send_batched(link, &message)
}

/// Polls the deliveries at host `at` and returns the request IDs in each batch.
fn fetch(sim: &mut LinkSim, at: usize) -> Vec<Vec<u64>> {
    let id = |message| match message {
        Ok(Request { id, body }) => {
            assert!(body.iter().all(|byte| *byte == id as u8));
            id
        }
        other => panic!("{other:?}"),
    };
    let events = std::iter::from_fn(|| sim.hosts[at].endpoint.poll_event());
    let ids = events.filter_map(|event| match event {
        LinkEvent::Deliver { message, .. } => Some(batch::messages(&message).map(id).collect()),
        _ => None,
    });
    ids.collect()
}

#[test]
fn batch_grows_until_it_fills_a_datagram_or_is_sent() {
    let mut sim = pair(1);
    (0..4).for_each(|id| say(&mut sim, 1, id, 300).unwrap());
    sim.flush();
    say(&mut sim, 1, 4, 1).unwrap();
    sim.run(SECOND);
    assert_eq!(fetch(&mut sim, 0), [vec![0, 1, 2], vec![3], vec![4]]);
}

#[test]
fn client_delays_its_ack_until_the_next_request() {
    let mut sim = pair(1);
    let acks = sim.stats(1).ack_only_out;
    let probes = sim.stats(0).probe_timeouts;
    for id in 0..50 {
        for (from, wait) in [(1, 2), (0, 20)] {
            say(&mut sim, from, id, 10).unwrap();
            sim.run(Duration::from_millis(wait));
            fetch(&mut sim, 1 - from);
        }
    }
    sim.run(SECOND);
    assert_eq!(sim.stats(1).ack_only_out - acks, 1);
    assert_eq!(sim.stats(0).probe_timeouts, probes, "the daemon waits long enough");
    let [daemon, client] =
        [0, 1].map(|at| sim.hosts[at].endpoint.remote(sim.link(at, 1 - at).unwrap()).unwrap().srtt);
    assert!(daemon < client + Duration::from_millis(1), "the delay is no round trip: {daemon:?}");
}

#[test]
fn long_messages_share_their_strings_and_arrive_despite_faults() {
    let mut sim = pair(2);
    sim.network.faults = Faults { loss: 0.1, duplication: 0.1, jitter: 5 * MS, ..sim.network.faults };
    let link = sim.link(1, 0).unwrap();
    let request = |id| Request { id, body: vec![id as u8; 20_000 + 9_001 * id as usize].into() };
    let requests: Vec<_> = (0..8).map(request).collect();
    for request in &requests {
        sim.hosts[1].endpoint.send_batched(link, request).unwrap();
        assert!(!request.body.is_unique());
    }
    sim.run(60 * SECOND);
    let mut ids = fetch(&mut sim, 0).concat();
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter(0..8));
    assert!(requests.iter().all(|request| request.body.is_unique()), "the link has let go of them");
    assert_eq!(sim.kept(0), 0);
}

#[test]
fn sealed_link_omits_the_crc_of_messages() {
    let mut sim = pair(3);
    sim.say(1, 0, |out| {
        put_message(out, Class::Client, 0, Part::Piece { offset: 0 }, b"x", Extent::Delimited);
        put_message(out, Class::Client, 0, Part::Last { offset: 1, crc: 0 }, b"y", Extent::Rest);
    });
    assert_eq!(sim.stats(0).violations, 0);
}

#[test]
fn preallocation_counts_as_reassembly_memory_and_serves_one_message_of_a_client() {
    let mut sim = pair(4);
    say(&mut sim, 1, 0, 100_000).unwrap();
    sim.run(SECOND);
    let kept = [1, 2].map(|sequence| {
        let part = Part::Piece { offset: 0 };
        sim.say(1, 0, |out| put_message(out, Class::Client, sequence, part, &[7; 1000], Extent::Rest));
        sim.kept(0)
    });
    assert!((16_000..17_000).contains(&kept[0]) && kept[1] < kept[0] + 2000, "{kept:?}");
}

#[test]
fn batched_messages_arrive_once_despite_faults_and_full_windows() {
    for seed in 0..10 {
        let most = 200_000;
        let mut sim = pair_with(seed, Limits { unacknowledged_bytes: most, ..Limits::default() });
        sim.network.faults =
            Faults { loss: 0.2, duplication: 0.1, delay: 2 * MS, jitter: 5 * MS, ..sim.network.faults };
        let mut taken = Vec::new();
        let mut got = Vec::new();
        for id in 0..3000 {
            // Send slowly at first, so that the last message is often partly sent; then overload the link.
            let longest = if sim.rng.chance(0.1) { 3000 } else { 200 };
            let len = sim.rng.below(longest) as usize;
            taken.extend(say(&mut sim, 0, id, len).map(|()| id));
            assert!(sim.hosts[0].endpoint.owed <= most / 2);
            if id < 2000 && sim.rng.chance(0.2) {
                sim.run(6 * MS);
                got.extend(fetch(&mut sim, 1));
            }
        }
        sim.network.faults.loss = 0.0;
        sim.run(20 * SECOND);
        got.extend(fetch(&mut sim, 1));
        assert!(got.len() < taken.len() && taken.len() < 3000, "some are batched, some refused");
        let mut got = got.concat();
        got.sort_unstable();
        assert!(got == taken, "seed {seed}");
        assert_eq!(sim.hosts[0].endpoint.owed, 0);
    }
}

#[test]
fn queued_batches_are_fragmented_after_mtu_shrinks() {
    let mut sim = pair(3);
    sim.network.faults.mtu = 1472;
    say(&mut sim, 1, 0, 200_000).unwrap();
    sim.run(5 * SECOND);
    assert_eq!(fetch(&mut sim, 0), [[0]]);
    (0..400).for_each(|id| say(&mut sim, 1, id, 320).unwrap());
    sim.network.faults.mtu = 1200;
    sim.run(20 * SECOND);
    let mut got = fetch(&mut sim, 0);
    got.sort_unstable();
    assert_eq!((got.len(), got.concat()), (100, (0..400).collect()));
}
