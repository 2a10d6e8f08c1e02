//! Clients that read and write in sessions, retry with the same sequence number, and check each reply against the
//! reference log. A reply's log position is its linearization point.

use bytes::Bytes;
use haystack_kit::Dice;
use haystack_wire::ids::{HistoryId, LogIndex, SessionId};
use haystack_wire::message::client::{Command, Expect, Outcome, Refusal, Reply, Request, RequestBody, Write};

use crate::check::references::ReferenceLogs;
use crate::check::{Check, ensure};
use crate::harness::GROUP;
use crate::value;

#[derive(Clone, Debug)]
enum Operation {
    Open,
    Write { seq: u64, write: Write },
    Read { key: Bytes },
}

/// A client with one operation at a time.
#[derive(Debug)]
pub(super) struct Client {
    number: usize,
    dice: Dice,
    session: Option<SessionId>,
    seq: u64,
    operation: Option<Operation>,
    /// Identifies the current operation, so that replies to earlier ones are ignored.
    op_id: u64,
    /// The lowest log position that real-time order allows for the current operation.
    floor: u64,
    /// The host that receives the next request.
    pub(super) at: usize,
    /// Whether `at` comes from a leader hint.
    pub(super) hinted: bool,
    pub(super) answered: u64,
    pub(super) writes: u64,
    pub(super) reads: u64,
    made: u64,
    value: usize,
}

impl Client {
    pub(super) fn new(seed: u64, number: usize, value: usize) -> Self {
        let mut dice = Dice::new(seed, "views client");
        for _ in 0..number {
            let _ = dice.fork();
        }
        Self {
            number,
            dice: dice.fork(),
            session: None,
            seq: 0,
            operation: None,
            op_id: 0,
            floor: 0,
            at: number,
            hinted: false,
            answered: 0,
            writes: 0,
            reads: 0,
            made: 0,
            value,
        }
    }

    fn key(&mut self) -> Bytes {
        Bytes::from(format!("k{}", self.dice.below(3)))
    }

    fn value(&mut self) -> Bytes {
        self.made += 1;
        value::encode(self.made * 8 + self.number as u64, self.value)
    }

    /// Starts an operation. All completed operations are below the log position `floor`.
    pub(super) fn begin(&mut self, floor: u64) {
        let operation = match (self.session, self.dice.below(4)) {
            (None, _) => Operation::Open,
            (Some(_), 0) => Operation::Read { key: self.key() },
            (Some(_), draw) => {
                self.seq += 1;
                let key = self.key();
                let value = self.value();
                let write = match draw {
                    1 => Write::Cas { key, expect: Expect::Absent, value },
                    _ => Write::Put { key, value },
                };
                Operation::Write { seq: self.seq, write }
            }
        };
        self.operation = Some(operation);
        self.op_id += 1;
        self.floor = floor;
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.operation.is_none()
    }

    pub(super) const fn is_reading(&self) -> bool {
        matches!(self.operation, Some(Operation::Read { .. }))
    }

    pub(super) const fn op_id(&self) -> u64 {
        self.op_id
    }

    /// The request of the operation, if there is one.
    pub(super) fn request(&self) -> Option<Request> {
        let body = match (self.operation.as_ref()?, self.session) {
            (Operation::Read { key }, _) => RequestBody::Get { key: key.clone(), stale: false },
            (Operation::Write { seq, write }, Some(session)) => {
                let seq = *seq;
                let write = write.clone();
                RequestBody::Command(RequestBody::command(&Command::Write {
                    session,
                    seq,
                    ack_below: seq,
                    write,
                }))
            }
            _ => RequestBody::Command(RequestBody::command(&Command::OpenSession)),
        };
        let id = ((self.number as u64) << 40) | self.op_id;
        Some(Request { id, group: GROUP, history: HistoryId(0), body })
    }

    /// Checks a reply. If it completes the operation, returns the lowest log position that later operations may have.
    pub(super) fn answer(
        &mut self,
        references: &mut ReferenceLogs,
        reply: &Reply,
    ) -> Result<Option<u64>, crate::check::Violation> {
        if reply.id & ((1 << 40) - 1) != self.op_id {
            return Ok(None);
        }
        let Some(operation) = self.operation.clone() else { return Ok(None) };
        let who = format!("client {}", self.number);
        let reference = references.group(GROUP);
        let (position, end) = match (&operation, &reply.outcome) {
            (_, Outcome::Refused(refusal)) => {
                let fine = matches!(
                    refusal,
                    Refusal::NotLeader
                        | Refusal::NotReady
                        | Refusal::Overloaded
                        | Refusal::TooFewReplicas { .. }
                );
                ensure!(fine, Once, "{who} was refused: {refusal:?}");
                return Ok(None);
            }
            (Operation::Open, Outcome::Opened { session }) => {
                self.session = Some(*session);
                (session.index.0, session.index.0 + 1)
            }
            (Operation::Write { seq, .. }, Outcome::Applied { at, effect }) => {
                let Some(session) = self.session else { return Ok(None) };
                reference.answered(&who, (session, *seq), *at, effect)?;
                self.writes += 1;
                (at.index.0, at.index.0 + 1)
            }
            (Operation::Read { key }, Outcome::Read { at, found }) => {
                reference.read(&who, key, *at, found.as_ref())?;
                self.reads += 1;
                (at.0, at.0)
            }
            (operation, outcome) => {
                ensure!(false, Once, "{who} received {outcome:?} for {operation:?}");
                return Ok(None);
            }
        };
        self.complete(&who, LogIndex(position))?;
        Ok(Some(end))
    }

    fn complete(&mut self, who: &str, position: LogIndex) -> Check {
        ensure!(
            position.0 >= self.floor,
            Linearizable,
            "{who}: {:?} took place at {position}, but operations up to {} were over before it began",
            self.operation,
            self.floor
        );
        self.operation = None;
        self.answered += 1;
        Ok(())
    }
}
