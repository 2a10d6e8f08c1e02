//! Writes the newest stored state of every slot as JSON lines for `haystackctl load`.

mod lost;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use haystack_core::storage::DATA;
use haystack_core::store::{Listing, Store};
use haystack_elements::Typed;
use haystack_wire::codec::encode_whole;
use haystack_wire::database::Database;
use haystack_wire::ids::ClusterId;
use haystack_wire::internal::is_draft;
use haystack_wire::layout::part::{PART_ROWS_MAX, Part, copied_indexes, copied_subkey};
use haystack_wire::message::data::{Call, Item, Listed, TTL_MAX_MS, TransactionId, stamp};
use haystack_wire::message::large::{LargeCall, Phase, SLICE_WORK_MAX, Share};
use haystack_wire::message::rows::Row;
use haystack_wire::slot::{SLOTS, slot_of};
use serde::Serialize;

use super::source::{self, Replica, Source};
use crate::error::Failure;
use lost::Losses;

/// The most up-to-date replicas of one slot, as indexes into `Selection::replicas`.
#[derive(Clone, Copy, Default)]
struct Candidates {
    /// The replica whose log a new leader would adopt.
    voter: Option<usize>,
    /// The most advanced of the replicas that have only decided entries.
    decided: Option<usize>,
}

/// Tracks the most up-to-date replicas of each slot while the sources are read.
struct Selection {
    /// A replica becomes `None` once it is no longer the best for any slot.
    replicas: Vec<Option<Replica>>,
    slots: Vec<Candidates>,
}

impl Selection {
    fn new() -> Self {
        Self { replicas: Vec::new(), slots: vec![Candidates::default(); SLOTS.into()] }
    }

    fn add(&mut self, replica: Replica) {
        let rank = |replica: &Replica| (replica.round, replica.position, replica.is_latest);
        let range = replica.store.slots();
        let index = self.replicas.len();
        for slot in &mut self.slots[range.first.0.into()..=range.last.0.into()] {
            let best = if replica.round.is_some() { &mut slot.voter } else { &mut slot.decided };
            if best.and_then(|at| self.replicas[at].as_ref()).is_none_or(|best| rank(best) < rank(&replica)) {
                *best = Some(index);
            }
        }
        self.replicas.push(Some(replica));
    }

    fn prune(&mut self) {
        let used: BTreeSet<usize> =
            self.slots.iter().flat_map(|slot| [slot.voter, slot.decided]).flatten().collect();
        for (index, replica) in self.replicas.iter_mut().enumerate() {
            replica.take_if(|_| !used.contains(&index));
        }
    }

    fn best(&self, slot: usize) -> Option<(usize, &Replica)> {
        let Candidates { voter, decided } = *self.slots.get(slot)?;
        let both =
            [voter, decided].into_iter().flatten().filter_map(|at| Some((at, self.replicas[at].as_ref()?)));
        both.max_by_key(|(_, replica)| (replica.position, replica.is_latest))
    }

    /// Completes committed transactions whose updates have not yet been applied on every participant partition.
    fn finish_transactions(&mut self) {
        for index in 0..self.replicas.len() {
            let Some(Replica { store, .. }) = &self.replicas[index] else { continue };
            let unfinished = store.locks().overdue_transactions(u64::MAX).into_keys();
            let calls: Vec<Call> = unfinished.filter_map(|id| self.finish_call(store, id)).collect();
            let slices: Vec<_> =
                store.large_commits().staged().filter_map(|id| Some((id, self.slice(store, id)?))).collect();
            let Some(Replica { store, .. }) = &mut self.replicas[index] else { continue };
            for (id, slice) in slices {
                while store.large_commits().staged().any(|staged| staged == id) {
                    store.apply(store.applied(), &stamp(store.clock(), &slice.to_command()));
                }
            }
            for call in calls {
                store.apply(store.applied(), &stamp(store.clock(), &encode_whole(&call)));
            }
        }
    }

    /// Builds the call that applies a transaction's updates to `participant`. Returns `None` unless the transaction's
    /// primary partition has committed it.
    fn finish_call(&self, participant: &Store, id: TransactionId) -> Option<Call> {
        let (_, primary) = self.best(id.primary.0.into())?;
        let (_, updates) = primary.store.undelivered(id.session).find(|(decided, _)| *decided == id)?;
        participant.locks().finish_call(id, updates, Vec::new())
    }

    /// Builds the call that applies the next parts of a large commit to `participant`. Returns `None` unless the commit's
    /// primary partition has decided it.
    fn slice(&self, participant: &Store, id: TransactionId) -> Option<LargeCall> {
        let (_, primary) = self.best(id.primary.0.into())?;
        let record = primary
            .store
            .large_commits()
            .record(id)
            .filter(|it| matches!(it.phase, Phase::Committed { .. }))?;
        // The participant may have split since the decision.
        let slots = participant.slots();
        let share =
            record.shares.iter().find(|it| it.slots.first <= slots.last && slots.first <= it.slots.last)?;
        Some(LargeCall::Slice { id, share: Share { slots, ..*share }, work: SLICE_WORK_MAX, serial: 0 })
    }

    /// Writes each slot's records from its best replica.
    fn write(&self, out: &mut impl Write, losses: &Losses) -> io::Result<Written> {
        let mut written = Written::default();
        for (index, replica) in self.replicas.iter().enumerate() {
            let Some(replica) = replica else { continue };
            for Listed { key, item } in records(&replica.store) {
                if self.best(slot_of(&key).0.into()).is_some_and(|(best, _)| best == index) {
                    let is_lost = losses.includes(replica, &key, item.version);
                    write_key(out, &replica.store, &Salvaged { key: &key, item: &item, is_lost })?;
                    written.all += 1;
                    written.lost += u64::from(is_lost);
                }
            }
        }
        out.flush().map(|()| written)
    }
}

/// The numbers of keys in the output.
#[derive(Default)]
struct Written {
    all: u64,
    lost: u64,
}

/// The records of users' keys, in key order.
fn records(store: &Store) -> impl Iterator<Item = Listed> {
    let list = |after: Option<&[u8]>| {
        store.keys().list(Listing { prefix: &[], after, limit: usize::MAX, values: true })
    };
    let pages = std::iter::successors(Some(list(None)), move |(page, more)| {
        page.last().filter(|_| *more).map(|last| list(Some(&last.key)))
    });
    pages.flat_map(|(page, _)| page).filter(|listed| !is_draft(&listed.key))
}

/// Compares quarantined replicas with the current data in their state directories.
fn find_losses(selection: &Selection, dirs: &BTreeSet<PathBuf>, cluster: Option<ClusterId>) -> Losses {
    let mut losses = Losses::default();
    for dir in dirs.iter().filter(|dir| dir.join(DATA).is_dir()) {
        match Source::read_unlocked(dir) {
            Ok(current) if cluster.is_none() || current.cluster() == cluster => {
                losses.compare(selection, current)
            }
            Ok(_) => {}
            // The records are worth salvaging all the same.
            Err(error) => note(format_args!("cannot compare with {}: {error}", dir.join(DATA).display())),
        }
    }
    if let slots @ 1.. = losses.uncompared(selection)
        && !dirs.is_empty()
    {
        note(format_args!(
            "{slots} slots have no current replica beside their quarantine, so their lost writes cannot be told apart. For that, \
             copy the state directories of more nodes here, and pass the quarantine of each"
        ));
    }
    losses
}

fn report_losses(losses: &Losses, marked: u64) {
    for key in &losses.revived {
        let (database, name) = Database::split(key);
        note(format_args!(
            "lost the deletion of \"{}\" in database {}",
            name.escape_ascii(),
            database.number()
        ));
    }
    if marked > 0 {
        note(format_args!(
            "a forced recovery may have discarded the last write to {marked} keys, whose records have \"lost\":true. \
             Load only those that you want back, since `haystackctl load` overwrites newer values"
        ));
    }
}

pub(super) fn salvage(paths: &[PathBuf]) -> Result<(), Failure> {
    let mut selection = Selection::new();
    let mut first = None;
    let mut state_dirs = BTreeSet::new();
    source::read_all(paths, &mut |source| {
        state_dirs.extend(source.quarantined_in().map(Path::to_owned));
        if let Some(cluster) = source.cluster()
            && let (other, path) = first.get_or_insert_with(|| (cluster, source.path.clone()))
            && *other != cluster
        {
            return Err(Failure::Usage(format!(
                "{} and {} belong to different clusters: salvage them separately",
                path.display(),
                source.path.display()
            )));
        }
        source.damage.iter().for_each(note);
        source.replicas.into_iter().for_each(|replica| selection.add(replica));
        selection.prune();
        Ok(())
    })?;
    selection.finish_transactions();
    let cluster = first.map(|(cluster, _)| cluster);
    let losses = find_losses(&selection, &state_dirs, cluster);
    let written = selection.write(&mut BufWriter::new(io::stdout().lock()), &losses);
    let Written { all: count, lost } = written.map_err(Failure::system("write to standard output"))?;
    report_losses(&losses, lost);
    let best = || (0..SLOTS.into()).map(|slot| selection.best(slot));
    let missing = best().filter(Option::is_none).count();
    let outdated = best().flatten().filter(|(_, replica)| !replica.is_latest).count();
    if missing + outdated > 0 {
        return Err(Failure::Damaged(format!(
            "salvaged {count} records, which is incomplete: of {SLOTS} slots, {missing} have no replica here and {outdated} may \
             lack later writes, because their source is damaged or out of date. Add the state directories of other nodes, or use a \
             backup"
        )));
    }
    note(format_args!("salvaged {count} records from all {SLOTS} slots"));
    Ok(())
}

fn note(text: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "haystackd: {text}");
}

struct Salvaged<'a> {
    key: &'a [u8],
    item: &'a Item,
    is_lost: bool,
}

/// Writes a string as one record, or a collection as one record per part.
fn write_key(out: &mut impl Write, store: &Store, salvaged: &Salvaged<'_>) -> io::Result<()> {
    let key = salvaged.key;
    let Some(head) = store.collections().head(key) else { return write_record(out, salvaged, None) };
    let rows_in = |&index| {
        let rows = store.collections().rows_of(key, index);
        rows.filter_map(move |row| Some(Row { subkey: copied_subkey(head.kind, index, &row.subkey)?, ..row }))
    };
    let mut rest = copied_indexes(head.kind).iter().flat_map(rows_in).peekable();
    let mut offset = 0;
    let mut is_last = false;
    while !is_last {
        let rows: Vec<Row> = rest.by_ref().take(PART_ROWS_MAX).collect();
        let deadline = |row: &Row| Some((row.subkey.clone(), store.fields().expiry(key, &row.subkey)?));
        let deadlines = rows.iter().filter_map(deadline).collect();
        is_last = rest.peek().is_none();
        let part =
            Part { kind: head.kind, metadata: head.metadata.clone(), offset, rows, deadlines, is_last };
        offset = part.end();
        part.split().iter().try_for_each(|part| write_record(out, salvaged, Some(part)))?;
    }
    Ok(())
}

#[derive(Serialize)]
struct Line {
    /// The key and the value, each as text or in base64.
    #[serde(flatten)]
    strings: BTreeMap<String, String>,
    #[serde(flatten)]
    typed: Typed,
    /// The time that remained as of the replica's last log entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    /// Whether a forced recovery may have discarded the key's last write.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
}

fn write_record(out: &mut impl Write, salvaged: &Salvaged<'_>, part: Option<&Part>) -> io::Result<()> {
    let Salvaged { key, item, is_lost } = *salvaged;
    let (database, name) = Database::split(key);
    let field = |(field, bytes): (&str, &[u8])| match str::from_utf8(bytes) {
        Ok(text) => (field.to_owned(), text.to_owned()),
        Err(_) => (format!("{field}_b64"), STANDARD.encode(bytes)),
    };
    let value = part.is_none().then_some(("value", &item.value[..]));
    let line = Line {
        strings: [("key", name)].into_iter().chain(value).map(field).collect(),
        typed: Typed::new(database, part),
        ttl_ms: item.ttl_ms.map(|ms| ms.clamp(1, TTL_MAX_MS)),
        lost: is_lost,
    };
    serde_json::to_writer(&mut *out, &line)?;
    out.write_all(b"\n")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use haystack_core::store::Limits;
    use haystack_wire::ids::{Ballot, GroupId, HistoryId, LogIndex, SessionId, Slot, Version};
    use haystack_wire::message::admin::SlotRange;
    use haystack_wire::message::client::{Command, Outcome};
    use haystack_wire::message::data::{Action, Expiry, Locked, Op, Remote, Transaction, Wanted};
    use haystack_wire::message::large::{Expected, LargeReply, Part, Piece, Step, Target};

    use super::*;

    fn replica(last: u16, ballot: Option<u64>, position: u64) -> Replica {
        Replica {
            label: String::new(),
            store: Store::new(GroupId(1), Slot(0), Slot(last), Limits::default()),
            position: LogIndex(position),
            round: ballot.map(|n| (HistoryId(0), LogIndex(0), Ballot { n, ..Ballot::default() })),
            is_latest: ballot.is_some(),
        }
    }

    #[test]
    fn each_slot_comes_from_the_highest_round_unless_a_checkpoint_is_ahead() {
        let mut selection = Selection::new();
        // A replica with a later round wins over a deposed leader's longer log.
        for replica in
            [replica(2, Some(1), 90), replica(1, Some(2), 50), replica(1, None, 40), replica(0, None, 60)]
        {
            selection.add(replica);
            selection.prune();
        }
        let best = [0, 1, 2, 3].map(|slot| selection.best(slot).map(|(index, _)| index));
        assert_eq!(best, [Some(3), Some(1), Some(0), None]);
    }

    #[test]
    fn an_unfinished_transaction_is_salvaged_whole_or_not_at_all() {
        for is_committed in [false, true] {
            let mut keys = ["a", "b"].map(Bytes::from);
            keys.sort_by_key(|key| slot_of(key));
            let [mut participant, mut primary] = [0, 1].map(|at| {
                let slot = slot_of(&keys[at]);
                Store::new(GroupId(at as u32 + 1), slot, slot, Limits::default())
            });
            primary.apply(LogIndex(0), &encode_whole(&Command::OpenSession));
            let session = SessionId { group: GroupId(2), index: LogIndex(0) };
            let prepare = Call::Prepare {
                id: TransactionId { session, seq: 1, primary: slot_of(&keys[1]) },
                timeout_ms: 1000,
                growth: 100,
                keys: vec![Wanted { key: keys[0].clone(), needs_value: true }],
            };
            participant.apply(LogIndex(0), &stamp(1, &encode_whole(&prepare)));
            if is_committed {
                let locked = Locked { lock: Version { group: GroupId(1), index: LogIndex(0) }, item: None };
                let remote = vec![Remote { key: keys[0].clone(), locked }];
                let then = keys.map(|key| Op { key, action: Action::Increment(1) }).to_vec();
                let transaction = Transaction { then, ..Transaction::default() };
                let execute = Call::Execute { session, seq: 1, ack_below: 1, transaction, remote };
                primary.apply(LogIndex(1), &stamp(1, &encode_whole(&execute)));
            }
            let mut selection = Selection::new();
            for store in [participant, primary] {
                selection.add(Replica { store, ..replica(0, Some(1), 2) });
            }
            selection.finish_transactions();
            assert_eq!(
                selection.write(&mut io::sink(), &Losses::default()).unwrap().all,
                if is_committed { 2 } else { 0 }
            );
        }
    }

    #[test]
    fn an_unfinished_large_commit_is_salvaged_whole_or_not_at_all() {
        const FRAGMENT_BYTES: usize = 800_000;
        let call =
            |store: &mut Store, call: LargeCall| store.apply(store.applied(), &stamp(1, &call.to_command()));
        for is_committed in [false, true] {
            let keys = ["a", "b"].map(Bytes::from);
            let mut stores = [0, 1].map(|at| {
                let slot = slot_of(&keys[at]);
                Store::new(GroupId(at as u32 + 1), slot, slot, Limits::default())
            });
            let Outcome::Opened { session } =
                stores[0].apply(LogIndex(0), &encode_whole(&Command::OpenSession))
            else {
                panic!("no session")
            };
            let slots: Vec<SlotRange> = stores.iter().map(Store::slots).collect();
            let id = TransactionId {
                session: SessionId { index: LogIndex(1), ..session },
                seq: 0,
                primary: slots[0].first,
            };
            assert_eq!(
                call(&mut stores[0], LargeCall::Open { primary: id.primary, slots }),
                LargeReply::Opened(id).into()
            );
            let mut shares = Vec::new();
            for (store, key) in stores.iter_mut().zip(&keys) {
                for number in 0..4 {
                    let target = Target::Value(Expiry::Never);
                    let bytes = vec![b'v'; FRAGMENT_BYTES].into();
                    let step = Step::Fragment { target, len: 4 * FRAGMENT_BYTES as u32, bytes };
                    let piece =
                        Piece { key: key.clone(), expected: Expected::Any, step, is_last: number == 3 };
                    let parts = vec![Part { number, pieces: vec![piece] }];
                    call(store, LargeCall::Stage { id, growth: 0, is_draining: false, parts });
                }
                shares.push(Share { slots: store.slots(), below: store.applied() });
            }
            if is_committed {
                call(&mut stores[0], LargeCall::Decide { session, seq: 1, ack_below: 1, id, shares });
            }
            let mut selection = Selection::new();
            let mut out = Vec::new();
            for store in stores {
                selection.add(Replica { store, ..replica(0, Some(1), 2) });
            }
            selection.finish_transactions();
            let expected = if is_committed { 2 } else { 0 };
            assert_eq!(
                (
                    selection.write(&mut out, &Losses::default()).unwrap().all,
                    out.len() as u64 / (4 * FRAGMENT_BYTES as u64)
                ),
                (expected, expected)
            );
        }
    }
}
