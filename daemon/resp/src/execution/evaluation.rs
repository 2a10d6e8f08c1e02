//! Evaluates a batch of units in order, on one reading of their keys.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::backend::Failure;
use super::snapshot::Seen;
use super::unit::{Done, Step, Unit, Watch};
use crate::commands::script::{Call, Outcome};
use crate::commands::view::{Entry, View};
use crate::limits::RESULT_BYTES_MAX;
use crate::protocol::reply::Reply;

#[derive(Debug, Default)]
pub(super) struct Evaluation {
    /// The state of the keys before the first unit.
    pub(super) seen: BTreeMap<Bytes, Seen>,
    pub(super) view: View,
    /// The results of the finished units.
    pub(super) results: Vec<Done>,
    /// For each independent write so far, the index of its unit. Only a pipeline appears more than once.
    pub(super) writers: Vec<usize>,
    /// The replies of the current unit's finished steps.
    replies: Vec<Reply>,
    reply_bytes: usize,
    /// The view's count of writes when the current step began.
    writes_before: u64,
}

impl Evaluation {
    pub(super) fn new(seen: BTreeMap<Bytes, Seen>) -> Self {
        let mut view = View::default();
        seen.iter().for_each(|(key, seen)| view.load(key, seen.item.clone().map(Entry::from)));
        Self { seen, view, ..Self::default() }
    }

    /// An upper bound on the memory of the writes and replies.
    pub(super) const fn bytes(&self) -> usize {
        self.view.written_bytes() + self.reply_bytes
    }

    /// Evaluates steps until a script must run. Returns whether all units are finished.
    pub(super) fn advance(&mut self, units: &[Unit]) -> Result<bool, Failure> {
        while let Some(unit) = units.get(self.results.len()) {
            let has_changed = |Watch { key, seen }: &Watch| {
                self.view.is_written(key) || !self.seen[key].is_unchanged_since(seen)
            };
            if self.replies.is_empty() && unit.watches.iter().any(has_changed) {
                self.results.push(Done::Aborted);
                continue;
            }
            if self.view.is_exhausted() || self.reply_bytes > RESULT_BYTES_MAX {
                return Err(Failure::too_large());
            }
            match unit.steps.get(self.replies.len()) {
                Some(Step::Op(op)) => {
                    let reply = op.execute(&mut self.view);
                    self.end_step(unit, reply);
                }
                Some(Step::Reply(reply)) => self.end_step(unit, reply.clone()),
                Some(Step::Script(_)) => return Ok(false),
                None => self.end_unit(),
            }
        }
        Ok(true)
    }

    fn end_step(&mut self, unit: &Unit, reply: Reply) {
        let has_written =
            std::mem::replace(&mut self.writes_before, self.view.writes()) != self.view.writes();
        if has_written && (unit.is_pipeline || self.writers.last() != Some(&self.results.len())) {
            self.writers.push(self.results.len());
        }
        self.reply_bytes += reply.size();
        self.replies.push(reply);
    }

    fn end_unit(&mut self) {
        self.results.push(Done::Replies(std::mem::take(&mut self.replies)));
    }

    /// Ends the evaluation before the next script, unless that would cut a transaction in two. Returns whether it did.
    pub(super) fn stop_early(&mut self, units: &[Unit]) -> bool {
        if !self.replies.is_empty() && units[self.results.len()].is_pipeline {
            self.end_unit();
        }
        self.replies.is_empty()
    }

    /// The consecutive scripts that come next. They end before a unit that `WATCH` may abort.
    pub(super) fn scripts<'a>(&self, units: &'a [Unit]) -> impl Iterator<Item = &'a Call> + use<'a> {
        let at = self.results.len();
        let later = units[at + 1..].iter().take_while(|unit| unit.watches.is_empty());
        let steps = units[at].steps[self.replies.len()..].iter().chain(later.flat_map(|unit| &unit.steps));
        steps.map_while(|step| if let Step::Script(call) = step { Some(&**call) } else { None })
    }

    /// Takes the outcome of the next script. An abort is validated like any other reply, because reading a state that
    /// never existed may have caused it.
    pub(super) fn handle_script(&mut self, units: &[Unit], outcome: Result<Outcome, String>) {
        let Some(call) = self.scripts(units).next() else { return };
        let reply = match outcome {
            Ok(Outcome { reply, written }) => {
                // Check write access here, since the interpreter is untrusted.
                self.view.merge(written, if call.scope.writes() { &call.keys } else { &[] });
                Reply::Encoded(reply)
            }
            Err(reason) => Reply::error(format!("ERR the script had no effect: {reason}")),
        };
        self.end_step(&units[self.results.len()], reply);
    }
}
