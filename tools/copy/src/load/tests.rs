use std::assert_matches;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::Request;
use haystack_client::{
    Answer, ClusterId, Connection, Effect, Error, Expect, GroupId, LogIndex, Refusal, Ticket, Version,
    Versioned, Wait, Write,
};
use haystack_wire::ids::{HistoryId, SessionId, Slot};
use haystack_wire::message::data::{Action, Op, OpResult, Verdict};
use haystack_wire::rng::Rng;
use haystack_wire::slot::SLOTS;
use haystack_wire::unlisted_variant;
use serde_json::json;

use super::batch::Batch;
use super::detect::{Parser, Syntax};
use super::input;
use super::loader::{Loader, Watcher};
use super::report::{Report, Stop};
use crate::failure::{Exit, Failure};
use crate::writer::pipeline::{Completion, Pipe};
use crate::writer::{Mode, Writer};

const TSV: Parser = Parser::Lines { syntax: Syntax::Tsv, header: None };

/// The faults that a [`Fake`] injects. Fractions are probabilities per operation.
#[derive(Clone, Default)]
struct Faults {
    /// The answer to a write is lost.
    lost: f64,
    /// A session expires, or is found expired when it is asked about a write.
    expired: f64,
    /// Writes with these operation numbers are refused as overloaded, while other writes succeed.
    starved: std::ops::Range<u64>,
    /// The operation number from which all writes are refused, and the refusal to return.
    end: Option<(u64, Refusal)>,
    /// `Resolve` requests get no reply.
    mute: bool,
    /// The socket fails once this many operations have been submitted.
    broken: Option<u64>,
    /// The client knows the partitions, and strings share transactions.
    has_map: bool,
}

/// A cluster in memory that answers in any order, and may lose answers.
struct Fake {
    rng: Rng,
    faults: Faults,
    store: BTreeMap<Bytes, Versioned>,
    /// Writes that changed something, in order.
    applied: Vec<(Bytes, Bytes)>,
    pending: Vec<(u64, Request)>,
    /// The writes whose answer was lost, by operation number, each with its answer or `None` if it was not applied.
    lost: BTreeMap<u64, (Vec<Write>, Option<Answer>)>,
    /// The collections that are written, but not acknowledged yet.
    transactions: Vec<u64>,
    next: u64,
    most: usize,
}

const GROUP: GroupId = GroupId(1);

impl Fake {
    fn new(seed: u64, faults: Faults) -> Self {
        Self {
            rng: Rng::from_u64(seed),
            faults,
            store: BTreeMap::new(),
            applied: Vec::new(),
            pending: Vec::new(),
            lost: BTreeMap::new(),
            transactions: Vec::new(),
            next: 0,
            most: 0,
        }
    }

    fn apply(&mut self, write: &Write) -> Effect {
        let (key, value) = match write {
            Write::Put { key, value } => (key, value),
            Write::Cas { key, expect, value } => {
                let actual = self.store.get(key).cloned();
                let fits = match expect {
                    Expect::Absent => actual.is_none(),
                    Expect::Value(expected) => actual.as_ref().is_some_and(|found| found.value == *expected),
                    Expect::Version(version) => {
                        actual.as_ref().is_some_and(|found| found.version == *version)
                    }
                    _ => unlisted_variant(),
                };
                if !fits {
                    return Effect::Mismatch { actual };
                }
                (key, value)
            }
            Write::Delete { .. } => panic!("a load deletes nothing"),
            _ => unlisted_variant(),
        };
        self.applied.push((key.clone(), value.clone()));
        let version = Version { group: GROUP, index: LogIndex(self.applied.len() as u64) };
        self.store.insert(key.clone(), Versioned { value: value.clone(), version });
        Effect::Written
    }

    /// Applies a plain write, or the puts of a transaction.
    fn apply_all(&mut self, number: u64, writes: &[Write]) -> Answer {
        let at = Version { group: GROUP, index: LogIndex(number) };
        if let [write] = writes {
            return Answer::Applied { at, effect: self.apply(write) };
        }
        writes.iter().for_each(|write| drop(self.apply(write)));
        Answer::Executed { at, verdict: Verdict::Then(vec![OpResult::Done { previous: None }; writes.len()]) }
    }

    fn answer(&mut self, number: u64, operation: Request) -> Result<Answer, Error> {
        match operation {
            Request::Write(write) => self.answer_writes(number, vec![write]),
            Request::Commit(commit) => {
                let put = |Op { key, action }| match action {
                    Action::Put { value, .. } => Write::Put { key, value },
                    other => panic!("{other:?}"),
                };
                self.answer_writes(number, commit.transaction.then.into_iter().map(put).collect())
            }
            Request::Resolve(..) if self.faults.mute => Err(Error::Timeout(Wait::Answer(GROUP))),
            Request::Resolve(ticket, _) if self.rng.chance(self.faults.expired) => {
                self.lost.remove(&ticket.seq);
                Ok(Answer::Expired)
            }
            Request::Resolve(ticket, _) => match self.lost.remove(&ticket.seq) {
                Some((_, Some(answer))) => Ok(answer),
                // The delayed write arrives and is applied just before the `Resolve` would have ruled it out.
                Some((writes, None)) if self.rng.chance(0.3) => Ok(self.apply_all(number, &writes)),
                _ => Ok(Answer::NeverApplies),
            },
            Request::Get { key, .. } => {
                Ok(Answer::Read { at: LogIndex(number), found: self.store.get(&key).cloned() })
            }
            other => panic!("{other:?}"),
        }
    }

    fn answer_writes(&mut self, number: u64, writes: Vec<Write>) -> Result<Answer, Error> {
        let key = writes[0].key();
        if writes.iter().any(|write| write.key() == "too large") {
            return Err(Error::Refused(Refusal::TooLarge { limit: 3 }));
        }
        if let Some((from, refusal)) = &self.faults.end
            && number >= *from
        {
            return Err(Error::Refused(refusal.clone()));
        }
        if self.faults.starved.contains(&number) && !self.applied.is_empty() {
            return Err(Error::Refused(Refusal::Overloaded));
        }
        let session = SessionId { group: GROUP, index: LogIndex(1) };
        let ticket = Ticket { cluster: ClusterId([7; 16]), session, seq: number, key: key.clone() };
        if self.rng.chance(self.faults.lost) {
            let answer = self.rng.chance(0.5).then(|| self.apply_all(number, &writes));
            self.lost.insert(number, (writes, answer));
            return Err(Error::Unknown(ticket));
        }
        if self.rng.chance(self.faults.expired) {
            let maybe_applied = self.rng.chance(0.7);
            if maybe_applied && self.rng.chance(0.5) {
                self.apply_all(number, &writes);
            }
            return Err(Error::SessionExpired { ticket, maybe_applied });
        }
        Ok(self.apply_all(number, &writes))
    }
}

impl Pipe for Fake {
    type Id = u64;

    fn send(&mut self, request: Request) -> Result<u64, Error> {
        self.next += 1;
        match request {
            Request::Commit(commit) if matches!(commit.transaction.then[0].action, Action::Edit(_)) => {
                assert!(self.pending.is_empty(), "strings are still in flight");
                self.apply(&Write::Put {
                    key: commit.transaction.then[0].key.clone(),
                    value: "collection".into(),
                });
                self.transactions.push(self.next);
            }
            request => self.pending.push((self.next, request)),
        }
        self.most = self.most.max(self.pending.len());
        Ok(self.next)
    }

    fn partitions(&mut self) -> Vec<Slot> {
        if self.faults.has_map { vec![Slot(0), Slot(SLOTS / 2)] } else { Vec::new() }
    }

    fn connection(&mut self) -> &mut Connection {
        panic!("these loads need no blocking request")
    }

    fn receive(&mut self, _: Duration) -> Result<Option<Completion<u64>>, Error> {
        if let Some(number) = self.transactions.pop() {
            let at = Version { group: GROUP, index: LogIndex(1) };
            let answer = Answer::Executed { at, verdict: Verdict::Then(Vec::new()) };
            return Ok(Some((number, Ok(answer), 1)));
        }
        if self.faults.broken.is_some_and(|at| self.next >= at) {
            return Err(Error::Io {
                doing: "receiving",
                kind: io::ErrorKind::Other,
                reason: "broken".into(),
            });
        }
        // Sometimes the wait times out.
        if self.pending.is_empty() || self.rng.chance(0.2) {
            return Ok(None);
        }
        let place = self.rng.below(self.pending.len() as u64) as usize;
        let (number, operation) = self.pending.swap_remove(place);
        let outcome = self.answer(number, operation);
        Ok(Some((number, outcome, 1 + self.rng.below(2) as u32)))
    }
}

#[derive(Default)]
struct Told(Vec<u64>);

impl Watcher for Told {
    fn bad(&mut self, number: u64, _: &str) {
        self.0.push(number);
    }
    fn progress(&mut self, _: &Report, _: Duration) {}
}

fn load(text: impl Into<Vec<u8>>, seed: u64, faults: Faults) -> (Report, Fake, Vec<u64>) {
    let mut fake = Fake::new(seed, faults);
    let mut told = Told::default();
    // Read all input first, so that the test does not depend on the reader thread's speed.
    let batches: Vec<Batch> = input::start(io::Cursor::new(text.into()), TSV).iter().collect();
    let (sender, input) = channel();
    batches.into_iter().for_each(|batch| sender.send(batch).unwrap());
    drop(sender);
    let has_map = fake.faults.has_map;
    let loader = Loader::new(&mut fake, input, &mut told);
    let report = if has_map { loader.in_bundles() } else { loader }.run(&mut Writer::new(Mode::Overwrite));
    assert!(fake.pending.is_empty() || fake.faults.broken.is_some(), "strings are still in flight");
    (report, fake, told.0)
}

/// Generates lines with unique values. Every seventh line reuses a key.
fn file(lines: u64) -> (String, BTreeMap<String, String>) {
    let mut text = String::new();
    let mut last = BTreeMap::new();
    for number in 1..=lines {
        let key = if number % 7 == 0 { "again".to_owned() } else { format!("key-{number}") };
        text.push_str(&format!("{key}\t{number}\n"));
        last.insert(key, number.to_string());
    }
    (text, last)
}

fn stored(fake: &Fake) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    fake.store.iter().map(|(key, found)| (text(key), text(&found.value))).collect()
}

#[test]
fn every_line_is_written_exactly_once_despite_lost_replies() {
    let (text, expected) = file(2000);
    for seed in 0..30 {
        let faults = Faults { lost: 0.2, expired: 0.1, has_map: seed % 2 == 1, ..Faults::default() };
        let (report, fake, _) = load(text.clone(), seed, faults);
        assert_eq!(report.exit(None), Exit::Done, "seed {seed}: {report:?}");
        assert_eq!((report.lines, fake.applied.len()), (2000, 2000), "seed {seed}");
        assert_eq!(stored(&fake), expected, "seed {seed}: the last line with a key wins");
        assert!(report.retries > 0 && report.settled > 0);
        let again: Vec<u64> = fake
            .applied
            .iter()
            .filter(|(key, _)| key == "again")
            .map(|(_, value)| str::from_utf8(value).unwrap().parse().unwrap())
            .collect();
        assert!(again.is_sorted(), "seed {seed}: lines with one key are written in their order");
    }
}

#[test]
fn throttled_lines_are_repeated_only_while_the_load_makes_progress() {
    let text: String = (0..100).map(|number| format!("{number}\n")).collect();
    let (report, fake, _) = load(text.clone(), 1, Faults { starved: 20..60, ..Faults::default() });
    assert_eq!((report.exit(None), fake.applied.len()), (Exit::Done, 100));
    let (report, fake, _) =
        load(text, 1, Faults { end: Some((0, Refusal::Overloaded)), ..Faults::default() });
    assert_eq!((report.stop.unwrap().error, fake.next), (Error::Refused(Refusal::Overloaded), 100));
}

#[test]
fn the_last_line_of_a_key_wins_between_strings_and_collections() {
    let list = |key| json!({ "key": key, "type": "list", "elements": ["x"] });
    let (report, fake, _) = load(format!("a\t1\n{}\n{}\nb\t2\n", list("a"), list("b")), 1, Faults::default());
    assert_eq!((report.exit(None), report.lines), (Exit::Done, 4));
    assert!(stored(&fake).values().eq(["collection", "2"]));
}

#[test]
fn lines_are_pipelined_up_to_the_limit() {
    let text: String = (0..20_000).map(|number| format!("{number}\n")).collect();
    let (report, fake, _) = load(text, 1, Faults::default());
    assert_eq!((report.lines, report.bytes, report.input_bytes), (20_000, 88_890, 108_890));
    assert!((1000..=4096).contains(&fake.most), "{}", fake.most);
}

#[test]
fn short_lines_share_transactions_and_a_refused_one_fails_alone() {
    let faults = Faults { has_map: true, ..Faults::default() };
    let text: String = (0..20_000).map(|number| format!("{number}\n")).collect();
    let (report, fake, _) = load(text, 1, faults.clone());
    assert_eq!((report.lines, fake.applied.len()), (20_000, 20_000));
    assert!(fake.next < 200, "{} requests", fake.next);

    let line = |number| if number == 50 { "too large\n".to_owned() } else { format!("{number}\n") };
    let (report, fake, told) = load((1..=100).map(line).collect::<String>(), 1, faults);
    assert_eq!((report.lines, fake.applied.len(), told), (99, 99, vec![50]));
}

#[test]
fn large_values_in_flight_are_limited_by_bytes() {
    let value = "v".repeat(1024 * 1024);
    let text: String = (0..100).map(|number| format!("{number}\t{value}\n")).collect();
    let (report, fake, _) = load(text, 1, Faults::default());
    assert_eq!(report.lines, 100);
    assert!((16..=33).contains(&fake.most), "{}", fake.most);
}

#[test]
fn bad_lines_are_reported_by_number_and_the_others_are_loaded() {
    let text = "a\t1\n{\"key\":\n\nb\t2\r\ntoo large\tx\n{\"key\":\"c\",\"value\":\"3\"}";
    let (report, fake, mut told) = load(text, 1, Faults::default());
    told.sort_unstable();
    assert_eq!(told, [2, 4, 5]);
    assert_eq!(
        stored(&fake).into_iter().collect::<Vec<_>>(),
        [("a".into(), "1".into()), ("c".into(), "3".into())]
    );
    assert_eq!((report.lines, report.blank, report.malformed, report.refused), (2, 1, 2, 1));
    assert_eq!(report.input_bytes, text.len() as u64);
    assert_eq!(report.exit(None), Exit::Refused);
    let (report, ..) = load("{\n", 1, Faults::default());
    assert_eq!(report.exit(None), Exit::Usage);
    assert!(report.text(None, "f").contains("1 bad line NOT loaded"));
}

#[test]
fn a_refusal_stops_the_load_and_all_lines_before_the_reported_one_are_loaded() {
    let text: String = (1..=10_000).map(|number| format!("{number}\n")).collect();
    for (seed, refusal) in [(1, Refusal::NotLeader), (2, Refusal::Full)] {
        let faults = Faults { end: Some((3000, refusal.clone())), ..Faults::default() };
        let (report, fake, _) = load(text.clone(), seed, faults);
        let first = report.first_missing.unwrap();
        assert!((2990..=3010).contains(&first), "{first}");
        assert!((1..first).all(|number| fake.store.contains_key(number.to_string().as_bytes())));
        assert_eq!(fake.applied.len() as u64, report.lines);
        assert!(report.missing > 0 && report.unknown.is_empty());
        assert_eq!(report.stop.as_ref().unwrap().error, Error::Refused(refusal));
        let failure = Failure::new(Exit::Unreachable, "why");
        assert_eq!(report.exit(Some(&failure)), Exit::Unreachable);
        assert!(report.text(Some(&failure), "words.gz").contains("load the same input again"));
        let said = Report { resume_flags: Some("--format tsv".to_owned()), ..report }
            .text(Some(&failure), "words.txt");
        assert!(said.contains(&format!("tail -n +{first} words.txt")) && said.contains("why"), "{said}");
    }
}

#[test]
fn an_unresolved_write_is_reported_with_its_session_and_sequence_number() {
    let faults = Faults { lost: 0.01, mute: true, ..Faults::default() };
    let (report, ..) = load(file(5000).0, 3, faults);
    let first = report.unknown.iter().min_by_key(|unknown| unknown.line).unwrap();
    let failure = Failure::new(Exit::Unreachable, "no answer");
    assert_eq!(report.exit(Some(&failure)), Exit::Unknown);
    let number = first.number.unwrap();
    let said = report.text(Some(&failure), "f");
    assert!(said.contains(&format!("line {} (session 1.1, number {number})", first.line)), "{said}");
    assert!(report.first_missing.unwrap() <= first.line);
    let json = haystack_status::json::to_value(&report.to_json(Some(&failure), Exit::Unknown));
    assert_eq!(json["unknown_lines"].as_array().unwrap().len(), report.unknown.len());
    assert_eq!(json["unknown_lines"][0]["session"], "1.1");
}

#[test]
fn a_socket_failure_leaves_the_lines_in_flight_unknown() {
    let faults = Faults { broken: Some(200), ..Faults::default() };
    let (report, fake, _) = load(file(1000).0, 4, faults);
    assert_eq!(report.unknown.len(), fake.pending.len());
    assert!(report.unknown.is_sorted_by_key(|unknown| unknown.line));
    assert_eq!(report.exit(None), Exit::Unknown);
    assert_matches!(report.stop.unwrap().error, Error::Io { .. });
}

#[test]
fn report_advises_reloading_the_whole_file_after_a_recovery_with_data_loss() {
    let error = Error::HistoryForked { history: HistoryId(1), ticket: None, maybe_applied: false };
    let report =
        Report { first_missing: Some(9), stop: Some(Stop { number: 9, error }), ..Report::default() };
    let said = report.text(Some(&Failure::new(Exit::Refused, "forked")), "f");
    assert!(said.contains("load the whole file again") && !said.contains("tail"), "{said}");
}

#[test]
fn a_read_error_is_reported_and_the_earlier_lines_are_loaded() {
    struct Broken(bool);
    impl Read for Broken {
        fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
            if std::mem::replace(&mut self.0, true) {
                return Err(io::Error::other("bad sector"));
            }
            buf[..8].copy_from_slice(b"a\t1\nb\t2\n");
            Ok(8)
        }
    }
    let mut fake = Fake::new(1, Faults::default());
    let report = Loader::new(&mut fake, input::start(Broken(false), TSV), &mut Told::default())
        .run(&mut Writer::new(Mode::Overwrite));
    assert_eq!((report.lines, report.unreadable.as_deref()), (2, Some("bad sector")));
    assert_eq!(report.exit(None), Exit::Usage);
    assert!(report.text(None, "f").contains("cannot read all of f: bad sector"));
}

#[test]
fn reader_delivers_each_line_of_a_slow_pipe_without_waiting_for_the_next() {
    struct Slow(Receiver<&'static [u8]>);
    impl Read for Slow {
        fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
            let Ok(bytes) = self.0.recv() else { return Ok(0) };
            buf[..bytes.len()].copy_from_slice(bytes);
            Ok(bytes.len())
        }
    }
    let (sender, receiver) = channel();
    let lines = input::start(Slow(receiver), TSV);
    for number in 1..=3 {
        sender.send(b"k\tv\n").unwrap();
        let batch = lines.recv().unwrap().unwrap();
        assert_eq!(batch.iter().map(|line| (line.number, line.span)).collect::<Vec<_>>(), [(number, 4)]);
    }
}

#[test]
fn load_report_json_has_the_documented_shape() {
    let (mut report, ..) = load("a\t1\n{\nb\t2\n", 1, Faults::default());
    report.retries = 3;
    report.elapsed = Duration::from_millis(1500);
    report.longest_silence = Duration::from_millis(412);
    let json = haystack_status::json::to_value(&report.to_json(None, Exit::Usage));
    let problem = json["problems"][0]["message"].clone();
    assert_eq!(
        json,
        json!({
            "result": "usage", "lines": 2, "bytes": 4, "seconds": 1.5, "retries": 3, "settled": 0,
            "expiring": 0, "longest_silence_ms": 412, "blank_lines": 0, "bad_lines": 1,
            "problems": [{ "line": 2, "message": problem }], "missing_lines": 0, "unknown_lines": [],
            "first_missing": null, "stopped": null, "unreadable": null
        })
    );
    let said = report.text(None, "f");
    assert!(said.starts_with("loaded 2 lines (4 bytes of keys and values) in 1.50 s"), "{said}");
    assert!(said.contains("3 retries") && said.contains("longest time without a success: 412 ms"), "{said}");
}
