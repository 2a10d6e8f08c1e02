//! Deliberately wrong ways to adopt a log, for mutation tests.

use super::{Adoption, Ballot, Broadcast, Candidate, LogIndex, Part, Phase, Promised};

pub(super) fn longest_log(candidate: &Candidate, own: LogIndex) -> Option<(usize, Promised)> {
    let promises = candidate.promises.iter().enumerate().filter_map(|(peer, it)| Some((peer, (*it)?)));
    promises.rev().filter(|(_, promise)| promise.len > own).max_by_key(|(_, promise)| promise.len)
}

pub(super) fn write_staged(replica: &mut Broadcast) {
    let Part::Candidate(candidate) = &replica.part else { return };
    let Phase::Adopting(Adoption { staged, .. }) = &candidate.phase else { return };
    if staged.snapshot.is_none() {
        let staged = staged.clone();
        replica.truncate(staged.base.min(replica.len()));
        staged.append_to(&mut replica.log);
    }
}

pub(super) fn count_as_empty(candidate: &mut Candidate, source: usize) {
    let empty = Promised { accepted_round: Ballot::default(), len: LogIndex::ZERO, decided: LogIndex::ZERO };
    candidate.promises[source] = Some(empty);
    candidate.aside = None;
}
