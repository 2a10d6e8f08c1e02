//! Retransmission and leader progress with slow links and large entries.

use std::assert_matches;
use std::time::Duration;

use haystack_wire::ids::Ballot;
use haystack_wire::message::broadcast::BroadcastMessage as Message;

use super::super::{Limits, Role};
use super::harness::{ballot, entry, id};
use super::solo::{MINE, Solo, accepted, at, big, prepare, promise, sent_to};

#[test]
fn slow_sync_is_probed_before_entries_are_resent() {
    // On a slow link, one entry takes longer than the probe timeout.
    let mut solo = Solo::new(3);
    solo.follows(ballot(1, 1), &[]);
    let limits = Limits::default();
    let log = [1, 2, 3, 4];
    solo.follows(ballot(2, 2), &log);
    solo.lead(3);
    let mine = ballot(3, 0);
    let first = solo.hear(1, promise(mine, ballot(1, 1), 0, 0));
    assert_eq!(sent_to(1, &first), [4]);
    let asked = solo.wait(limits.retry_min * 3);
    assert_eq!(sent_to(1, &asked), [0, 0], "the leader probes without resending entries");
    let said = solo.hear(1, Message::Pull { ballot: mine, from: at(2) });
    assert_eq!(sent_to(1, &said), [0], "the reply may predate the probe, so the leader probes again");
    let said = solo.hear(1, Message::Pull { ballot: mine, from: at(2) });
    assert_eq!(sent_to(1, &said), [2], "a reply without progress triggers the retransmission");
}

#[test]
fn large_entry_extends_progress_timeout() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let stall = Limits::default().stall;
    solo.core.propose(big(1 << 20)).unwrap();
    solo.say();
    solo.wait(stall * 4);
    assert!(solo.core.progressing(solo.now), "a mebibyte takes two seconds at 4 Mbit/s");
    solo.wait(stall * 2);
    assert!(!solo.core.progressing(solo.now));
}

#[test]
fn link_backlog_extends_progress_timeout() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let stall = Limits::default().stall;
    solo.core.propose(entry(1)).unwrap();
    solo.say();
    solo.core.set_backlog(stall * 4);
    solo.wait(stall * 4);
    assert!(solo.core.progressing(solo.now));
    solo.wait(stall * 2);
    assert!(!solo.core.progressing(solo.now));
    solo.core.set_backlog(Duration::MAX);
    solo.wait(stall * 16);
    assert!(!solo.core.progressing(solo.now), "the extension is capped");
}

#[test]
fn nothing_extends_progress_timeout_while_links_deliver_no_entries() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let stall = Limits::default().stall;
    solo.core.propose(big(1 << 20)).unwrap();
    solo.say();
    solo.core.set_backlog(Duration::MAX);
    solo.wait(stall);
    solo.core.dropped(solo.now, id(1));
    assert!(solo.core.progressing(solo.now));
    solo.core.set_link_stall(stall);
    assert!(!solo.core.progressing(solo.now));
}

#[test]
fn full_links_extend_progress_timeout() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    let stall = Limits::default().stall;
    solo.core.propose(entry(1)).unwrap();
    solo.say();
    let mut waited = Duration::ZERO;
    while solo.core.progressing(solo.now) {
        solo.wait(stall);
        solo.core.dropped(solo.now, id(1));
        waited += stall;
    }
    assert_eq!(waited, Duration::from_secs(60), "the extension is capped");
}

#[test]
fn repeated_pull_is_ignored_while_reply_is_in_flight() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.core.propose(big(1 << 20)).unwrap();
    solo.say();
    solo.hear(2, prepare(ballot(9, 2)));
    let pull = || Message::Pull { ballot: ballot(9, 2), from: at(0) };
    assert_eq!(sent_to(2, &solo.hear(2, pull())), [1]);
    solo.wait(Duration::from_secs(2));
    assert!(solo.hear(2, pull()).is_empty(), "the 1 MiB reply may still be in flight at 4 Mbit/s");
    solo.wait(Duration::from_millis(200));
    assert_eq!(sent_to(2, &solo.hear(2, pull())), [1], "the reply is resent after its flight time");
    solo.core.dropped(solo.now, id(2));
    solo.say();
    assert_eq!(sent_to(2, &solo.hear(2, pull())), [1], "the reply is resent after a link drop");
}

#[test]
fn leader_probes_again_before_resending_if_sync_reply_shows_progress() {
    let mut solo = Solo::with(3, Limits { chunk: 70, ..Limits::default() });
    solo.follows(ballot(1, 1), &[]);
    solo.follows(ballot(2, 2), &[1, 2, 3, 4]);
    solo.lead(3);
    let mine = ballot(3, 0);
    assert_eq!(sent_to(1, &solo.hear(1, promise(mine, ballot(1, 1), 0, 0))), [1, 1, 1, 1]);
    // The link dropped the last two chunks, and is writable again.
    solo.core.dropped(solo.now, id(1));
    assert_eq!(sent_to(1, &solo.say()), [0]);
    let pull = Message::Pull { ballot: mine, from: at(2) };
    assert_eq!(sent_to(1, &solo.hear(1, pull.clone())), [0], "the leader probes again immediately");
    assert_eq!(sent_to(1, &solo.hear(1, pull)), [1, 1]);
}

#[test]
fn decided_index_is_resent_to_follower_that_lacked_the_entry() {
    let mut solo = Solo::leader(3, 1, Limits::default());
    solo.propose(&[1]);
    solo.propose(&[2]);
    solo.hear(1, accepted(MINE, 2));
    solo.hear(2, accepted(MINE, 1));
    let decided = Message::Decided { ballot: MINE, decided: at(2) };
    let announce = Limits::default().announce;
    assert_eq!(solo.wait(announce), [(vec![1, 2], decided.clone())]);
    // The Decided message overtook the second entry on the way to replica 2.
    solo.hear(2, accepted(MINE, 2));
    assert_eq!(solo.wait(announce), [(vec![2], decided)]);
    assert!(solo.wait(Duration::from_secs(60)).is_empty());
}

#[test]
fn learner_progress_does_not_count_as_leader_progress() {
    let mut solo = Solo::leader(3, 1, Limits { chunk: 70, window: 70, ..Limits::default() });
    solo.applies = false;
    let log: Vec<u64> = (1..=9).collect();
    solo.propose(&log);
    solo.hear(1, accepted(MINE, 9));
    solo.hear(2, accepted(MINE, 9));
    solo.core.set_learners(solo.now, &[id(3)]);
    solo.say();
    solo.hear(3, promise(MINE, Ballot::default(), 0, 0));
    solo.propose(&[10]);
    assert!(solo.core.progressing(solo.now));
    for next in 1..4 {
        solo.wait(Limits::default().stall / 2);
        solo.hear(3, Message::Pull { ballot: MINE, from: at(next) });
    }
    assert!(!solo.core.progressing(solo.now));
}

#[test]
fn late_reply_from_stalled_source_completes_adoption() {
    let mut solo = Solo::new(3);
    solo.lead(9);
    let mine = ballot(9, 0);
    assert_eq!(sent_to(1, &solo.hear(1, promise(mine, ballot(2, 2), 1, 0))), [0], "a Pull is sent");
    solo.wait(Limits::default().stall);
    assert_matches!(solo.core.role(), Role::Leader { ready: false, .. });
    let entries = [entry(1)].into_iter().collect();
    let chain = crate::digest::EMPTY;
    solo.hear(1, Message::PullReply { ballot: mine, from: at(0), snapshot: None, chain, entries });
    assert_eq!(solo.core.len(), at(1));
    assert_matches!(solo.core.role(), Role::Leader { ready: true, .. }, "no new campaign is needed");
}
