//! Evaluates a batch of units in order, on one reading of their keys.

use super::backend::Failure;
use super::inputs::Inputs;
use super::lookups::Lookups;
use super::unit::{Done, Step, Unit, Watch};
use crate::commands::script::{Call, Outcome};
use crate::commands::view::View;
use crate::limits::RESULT_BYTES_MAX;
use crate::protocol::reply::Reply;

/// A pass ends once this many commands of a transaction wait for searches, since one answer rarely serves more.
const SEARCHES_MAX: u32 = 8;

/// The index of a unit, and of a step in it.
type Position = (usize, usize);

/// One pass over the units.
#[derive(Debug, Default)]
pub(super) struct Evaluation {
    /// The steps derive their random numbers from this.
    seed: u64,
    /// Where this pass and the later ones end, if that is before the last step.
    end: Option<Position>,
    /// The last position before the first miss at which the pass could have ended.
    before_misses: Position,
    pub(super) view: View,
    /// The results of the finished units.
    pub(super) results: Vec<Done>,
    /// For each independent write so far, the index of its unit. Only a pipeline appears more than once.
    pub(super) writers: Vec<usize>,
    /// The replies of the current unit's finished steps.
    replies: Vec<Reply>,
    reply_bytes: usize,
    pub(super) lookups: Lookups,
    /// The view's count of writes when the current step began.
    writes_before: u64,
    /// The error of a transaction or script that has both written and exceeded a limit on rows.
    refusal: Option<String>,
}

impl Evaluation {
    pub(super) fn new(inputs: &Inputs, seed: u64) -> Self {
        Self { view: inputs.view(), seed, ..Self::default() }
    }

    /// Starts the next pass. With `defers_misses`, it ends before the first step that missed data, unless nothing
    /// precedes that step.
    pub(super) fn repeat(&mut self, inputs: &Inputs, defers_misses: bool) {
        let end =
            if defers_misses && self.before_misses > (0, 0) { Some(self.before_misses) } else { self.end };
        *self = Self { end, ..Self::new(inputs, self.seed) };
    }

    pub(super) const fn position(&self) -> Position {
        (self.results.len(), self.replies.len())
    }

    const fn seed_at(&self, (unit, step): Position) -> u64 {
        self.seed ^ ((unit as u64) << 20 | step as u64)
    }

    /// An upper bound on the memory of the writes, misses and replies.
    pub(super) const fn bytes(&self) -> usize {
        self.view.written_bytes() + self.view.misses.bytes() + self.reply_bytes
    }

    /// Evaluates steps until a script must run. Returns whether all units are finished.
    pub(super) fn advance(&mut self, units: &[Unit], inputs: &Inputs) -> Result<bool, Failure> {
        while let Some(unit) = units.get(self.results.len()) {
            if self.view.is_exhausted() || self.reply_bytes > RESULT_BYTES_MAX || self.refusal.is_some() {
                // A guess may have caused this. If not, the next pass fails.
                self.view.misses.has_interrupted = true;
                let failure = self.refusal.take().map_or_else(Failure::too_large, |text| {
                    Failure::Refused(Reply::error(format!(
                        "{text}. The whole transaction or script had no effect"
                    )))
                });
                return if self.view.misses.is_empty() { Err(failure) } else { Ok(true) };
            }
            if self.end.is_some_and(|end| end <= self.position()) && self.stop_early(units) {
                break;
            }
            let is_independent = self.replies.is_empty() || unit.is_pipeline;
            // A search can take many passes, each of which would evaluate the later commands in vain.
            if self.view.misses.searches >= if is_independent { 1 } else { SEARCHES_MAX } {
                break;
            }
            if self.view.misses.is_empty() && is_independent {
                self.before_misses = self.position();
            }
            let has_changed = |Watch { key, seen }: &Watch| {
                self.view.is_written(key) || !inputs.seen[key].is_unchanged_since(seen)
            };
            if self.replies.is_empty() && unit.watches.iter().any(has_changed) {
                self.results.push(Done::Aborted);
                continue;
            }
            match unit.steps.get(self.replies.len()) {
                Some(Step::Op(op)) => {
                    self.view.seed = self.seed_at(self.position());
                    if !op.writes() {
                        op.for_each_key(|key, _| self.lookups.note(self.view.get(key).is_some()));
                    }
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
        if self.view.limit_error.is_some() && (unit.is_pipeline || self.replies.len() == unit.steps.len()) {
            let is_partial =
                has_written || !unit.is_pipeline && self.writers.last() == Some(&self.results.len());
            self.refusal = self.view.limit_error.take().filter(|_| is_partial);
        }
    }

    fn end_unit(&mut self) {
        self.results.push(Done::Replies(std::mem::take(&mut self.replies)));
    }

    /// Ends the evaluation before the next step, unless that would cut a transaction in two. Returns whether it did.
    pub(super) fn stop_early(&mut self, units: &[Unit]) -> bool {
        if !self.replies.is_empty() && !units[self.results.len()].is_pipeline {
            return false;
        }
        self.end = Some(self.position());
        if !self.replies.is_empty() {
            self.end_unit();
        }
        true
    }

    /// The consecutive scripts that come next, with their seeds. They end before a unit that `WATCH` may abort.
    pub(super) fn scripts<'a>(&self, units: &'a [Unit]) -> impl Iterator<Item = (&'a Call, u64)> {
        let (first, done) = self.position();
        let indexes =
            (first..units.len()).take_while(move |at| *at == first || units[*at].watches.is_empty());
        let positions = indexes.flat_map(move |at| {
            (if at == first { done } else { 0 }..units[at].steps.len()).map(move |step| (at, step))
        });
        positions.take_while(|at| self.end.is_none_or(|end| *at < end)).map_while(|at| {
            match &units[at.0].steps[at.1] {
                Step::Script(call) => Some((&**call, self.seed_at(at))),
                _ => None,
            }
        })
    }

    /// Takes the outcome of the next script. An abort is validated like any other reply, because reading a state that
    /// never existed may have caused it.
    pub(super) fn handle_script(
        &mut self,
        units: &[Unit],
        outcome: Result<Outcome, String>,
    ) -> Result<(), Failure> {
        let Some((call, _)) = self.scripts(units).next() else { return Ok(()) };
        let aborted = |reason: &str| Reply::error(format!("ERR the script had no effect: {reason}"));
        let reply = match outcome {
            Ok(Outcome { reply, effects, .. }) if call.permits(&effects, &self.view) => {
                self.view.replay(effects);
                Reply::Encoded(reply)
            }
            Ok(_) => return Err(Failure::Refused(aborted("it used keys that its caller may not use"))),
            Err(reason) => aborted(&reason),
        };
        self.end_step(&units[self.results.len()], reply);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::rows::{Index, Select, Type};

    use super::*;

    #[test]
    fn the_misses_of_commands_and_scripts_count_as_memory() {
        let (mut command, mut script) = (Evaluation::default(), Evaluation::default());
        let mut set = command.view.collection("set".into(), Type::Set).unwrap();
        assert!((0..1000).all(|n| set.get(Index::Names, &n.to_string().into()).is_none()));
        assert!(command.bytes() >= 1000 * size_of::<Select>());
        script.view.replay(command.view.take_effects());
        assert!(script.bytes() >= 1000 * size_of::<Select>());
    }
}
