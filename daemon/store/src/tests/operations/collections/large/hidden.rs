//! Cuts of streams that hide their rows before they free them.

use std::assert_matches;

use haystack_kit::scaled;
use haystack_wire::layout::stream::Id;
use haystack_wire::layout::stream::groups::{Pending as Delivery, Prefix};
use haystack_wire::message::rows::Row;

use super::*;

const ENTRIES: u64 = 200;

fn entry_id(seq: u64) -> Id {
    Id { ms: 1, seq }
}

fn stream(base: Base, rows: Vec<RowState>) -> Action {
    let metadata = Bytes::new();
    Action::Edit(Box::new(Edit { kind: Type::Stream, base, metadata, expiry: Expiry::Keep, rows }))
}

fn entry(seq: u64) -> Vec<RowState> {
    vec![RowState { index: Index::Order, subkey: entry_id(seq).subkey(), value: Some(bytes("v")) }]
}

fn delivery(group: &str, consumer: &str, seq: u64) -> Vec<RowState> {
    let id = entry_id(seq);
    let it = Delivery { group: bytes(group), id, consumer: bytes(consumer), delivered_ms: 0, deliveries: 1 };
    let state = |Row { subkey, value }| RowState { index: Index::Names, subkey, value: Some(value) };
    [it.row(), it.owned_row()].map(state).into()
}

/// The stream `A` between two lists. Three groups have delivered all entries, to the consumer `b` with this chance.
fn delivered(seed: u64, chance: f64) -> Log {
    let mut rng = Rng::from_u64(seed);
    let mut rows = Vec::from_iter((0..ENTRIES).flat_map(entry));
    for (group, seq) in ["f", "g", "h"].into_iter().flat_map(|it| (0..ENTRIES).map(move |seq| (it, seq))) {
        let consumer = if rng.chance(chance) { "b" } else { ["a", "c"][rng.below(2) as usize] };
        rows.extend(delivery(group, consumer, seq));
    }
    let mut log = Log::new();
    log.run(1, &B, push(0..5));
    log.run(1, &A, stream(Base::Own, rows));
    log.run(1, &C, push(0..5));
    log
}

/// The cuts of `XTRIM`, `XGROUP DELCONSUMER` and `XGROUP DESTROY`.
fn cuts() -> [Cut; 3] {
    let names = |Range { start, end }| Cut { index: Index::Names, first: start, last: end };
    [
        Cut { index: Index::Order, first: entry_id(0).subkey(), last: entry_id(ENTRIES - 20).subkey() },
        names(Prefix::owned(b"g", b"b").bounds()),
        names(Prefix::owned_in(b"g").bounds()),
    ]
}

fn pieces(cut: &Cut, rows: Vec<RowState>) -> [Piece; 2] {
    [piece(&A, Step::Cut(cut.clone()), false), editing(&A, stream(Base::Own, rows), true)]
}

impl Log {
    /// Decides a commit, and applies its first slice. Returns the call for the others.
    fn begin_cut(&mut self, pieces: &[Piece]) -> LargeCall {
        let id = self.open_commit();
        let (decide, share) = self.stage_all(id, pieces);
        self.large(&decide);
        let slice = LargeCall::HidingSlice { id, share, work: 6, serial: 0 };
        assert!(self.continue_cut(&slice));
        slice
    }

    fn continue_cut(&mut self, slice: &LargeCall) -> bool {
        let sliced = reply(self.large(slice));
        self.store.collections().check().unwrap();
        matches!(sliced, LargeReply::Sliced { has_more: true, .. })
    }

    fn contents(&self) -> [(u64, Vec<Row>); 2] {
        let collections = self.store.collections();
        Index::ALL.map(|it| (collections.head(&A).unwrap().rows(it), collections.rows_of(&A, it).collect()))
    }
}

#[test]
fn readers_and_writers_see_the_whole_cut_from_its_first_slice() {
    for seed in 0..scaled(12) {
        let cut = &cuts()[seed as usize % 3];
        let mut rng = Rng::from_u64(seed);
        let [mut plain, mut log] =
            [(); 2].map(|()| delivered(seed, [0.3, 0.5, 0.97, 1.0][seed as usize / 3]));
        let before = log.contents();
        let from = log.subscribe(1, EVERYTHING);
        let mut writes = 1;
        plain.commit_large(&pieces(cut, entry(ENTRIES)), 100);
        let slice = log.begin_cut(&pieces(cut, entry(ENTRIES)));
        while log.store.collections().is_hiding(&A) {
            assert_eq!(log.store.keys().read(&A, true, 1).err(), None);
            assert_eq!(log.contents(), plain.contents(), "seed {seed}");
            for (index, (len, rows)) in Index::ALL.into_iter().zip(&before).flat_map(|it| [it; 4]) {
                let subkey = rows[rng.below(*len) as usize].subkey.clone();
                let from = if rng.chance(0.5) { End::Front } else { End::Back };
                for select in [
                    Select::Row { index, subkey: subkey.clone() },
                    Select::Rank { index, subkey },
                    Select::Range { index, from, skip: rng.below(*len), count: rng.below(200) },
                ] {
                    let [found, expected] = [&log, &plain].map(|it| fetch(&it.store, &A, select.clone(), 3));
                    assert_eq!(found, expected, "seed {seed}: {select:?}");
                }
            }
            // A consumer whose deletion is under way may get new entries. Its group may not, if that was deleted.
            let group = if seed % 3 == 2 { "h" } else { "g" };
            let rows = [entry(ENTRIES + writes), delivery(group, "b", ENTRIES + writes)].concat();
            for log in [&mut log, &mut plain] {
                let outcome = log.run(1, &A, stream(Base::Own, rows.clone()));
                assert_matches!(outcome, Outcome::Executed { .. }, "seed {seed}: {outcome:?}");
            }
            writes += 1;
            if writes == 5 {
                let frozen = log.store.freeze(LogIndex(log.next));
                log.store = restore(&log.store, frozen, &pull(&log.store, frozen, &mut rng)).unwrap();
            }
            let written = log.store.keys().get(&A);
            log.continue_cut(&slice);
            assert_eq!(log.store.keys().get(&A), written);
        }
        while log.continue_cut(&slice) {}
        assert!(writes > 5 && kinds(&log.store, from).len() as u64 == writes, "seed {seed}");
        assert_eq!(log.contents(), plain.contents(), "seed {seed}");
        assert_eq!(log.store.collections().head(&A), plain.store.collections().head(&A));
        assert_eq!(log.store.collections().row_count(), plain.store.collections().row_count());
    }
}

#[test]
fn writes_of_hidden_rows_moves_and_locks_wait_until_the_rows_are_freed() {
    let revived = [(entry(100), 1.0), (delivery("g", "a", 100), 1.0), (delivery("g", "z", ENTRIES), 0.5)];
    for (cut, (rows, chance)) in cuts().iter().zip(revived) {
        let mut log = delivered(0, chance);
        let slice = log.begin_cut(&pieces(cut, Vec::new()));
        let rewrite = all([(A, stream(Base::Own, rows.clone()))]);
        let rename = all([(B, stream(Base::Moved(A), Vec::new())), (A, Action::Delete)]);
        for call in [log.execute(rewrite.clone(), Vec::new()), log.execute(rename, Vec::new()), prepare(&A)] {
            let admitted = log.store.admit(&encode_whole(&call), &mut Pending::default());
            assert_eq!(admitted, Err(Refusal::Overloaded));
            assert_eq!(log.call(1, &call), Outcome::Refused(Refusal::Overloaded));
        }
        let other = stage(log.open_commit(), 0, &[putting(&A, "v")]);
        assert_eq!(log.admit_large(&other), Ok(Admitted::Answer(LargeReply::Locked(None).into())));
        assert_eq!(reply(log.large(&other)), LargeReply::Locked(None));
        while log.continue_cut(&slice) {}
        assert_matches!(log.transact(1, rewrite, false), Verdict::Then(_));

        // The commit's own edit must wait too, so it keeps its lock.
        let mut own = delivered(0, chance);
        let slice = own.begin_cut(&pieces(cut, rows));
        assert!(own.store.locks().is_locked(&A));
        while own.continue_cut(&slice) {}
        assert_eq!(own.contents(), log.contents());
    }
}

#[test]
fn a_stream_that_replaces_one_with_hidden_rows_keeps_its_own() {
    let mut log = delivered(0, 1.0);
    let slice = log.begin_cut(&pieces(&cuts()[0], entry(ENTRIES)));
    log.plain(Write::Delete { key: A });
    log.run(1, &A, stream(Base::Own, entry(100)));
    while log.continue_cut(&slice) {}
    assert_eq!(log.contents().map(|(len, _)| len), [0, 1]);
}

#[test]
fn hidden_rows_are_freed_even_if_their_commit_is_taken_for_aborted() {
    let mut log = delivered(0, 1.0);
    let LargeCall::HidingSlice { id, share, .. } = log.begin_cut(&pieces(&cuts()[0], Vec::new())) else {
        unreachable!()
    };
    let contents = log.contents();
    while log.next_slice(id, Share { below: LogIndex::ZERO, ..share }, 50) {}
    assert_eq!((log.store.collections().is_hiding(&A), log.contents()), (false, contents));
}
