//! Clients that write and read under sessions, ask again under the same number, and check what they are told against the
//! log: an answer's position in it is its place in the order of all operations.

use bytes::Bytes;
use haystack_kit::Dice;
use haystack_wire::ids::{HistoryId, LogIndex, SessionId};
use haystack_wire::message::client::{Command, Expect, Outcome, Refusal, Reply, Request, RequestBody, Write};

use super::harness::GROUP;
use crate::check::canons::Canons;
use crate::check::{Check, ensure};
use crate::value;

#[derive(Clone, Debug)]
enum Doing {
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
    doing: Option<Doing>,
    /// The mark of the operation: answers to earlier ones say nothing.
    mark: u64,
    /// Everything below had taken effect when the operation began.
    floor: u64,
    /// Whom it asks.
    pub(super) at: usize,
    /// Somebody has told whom.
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
            doing: None,
            mark: 0,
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

    /// Begins an operation, where all that is over happened below `floor`.
    pub(super) fn begin(&mut self, floor: u64) {
        let doing = match (self.session, self.dice.below(4)) {
            (None, _) => Doing::Open,
            (Some(_), 0) => Doing::Read { key: self.key() },
            (Some(_), draw) => {
                self.seq += 1;
                let (key, value) = (self.key(), self.value());
                let write = match draw {
                    1 => Write::Cas { key, expect: Expect::Absent, value },
                    _ => Write::Put { key, value },
                };
                Doing::Write { seq: self.seq, write }
            }
        };
        self.doing = Some(doing);
        self.mark += 1;
        self.floor = floor;
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.doing.is_none()
    }

    pub(super) const fn mark(&self) -> u64 {
        self.mark
    }

    /// The request of the operation, if there is one.
    pub(super) fn request(&self) -> Option<Request> {
        let body = match (self.doing.as_ref()?, self.session) {
            (Doing::Read { key }, _) => RequestBody::Get { key: key.clone(), stale: false },
            (Doing::Write { seq, write }, Some(session)) => {
                let (seq, write) = (*seq, write.clone());
                RequestBody::Command(RequestBody::command(&Command::Write {
                    session,
                    seq,
                    ack_below: seq,
                    write,
                }))
            }
            _ => RequestBody::Command(RequestBody::command(&Command::OpenSession)),
        };
        let id = ((self.number as u64) << 40) | self.mark;
        Some(Request { id, group: GROUP, history: HistoryId(0), body })
    }

    /// Takes an answer, and gives the position below which everything has happened now, if the operation is over.
    pub(super) fn answer(
        &mut self,
        canons: &mut Canons,
        reply: &Reply,
    ) -> Result<Option<u64>, crate::check::Violation> {
        if reply.id & ((1 << 40) - 1) != self.mark {
            return Ok(None);
        }
        let Some(doing) = self.doing.clone() else { return Ok(None) };
        let who = format!("client {}", self.number);
        let canon = canons.group(GROUP);
        let (position, end) = match (&doing, &reply.outcome) {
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
            (Doing::Open, Outcome::Opened { session }) => {
                self.session = Some(*session);
                (session.index.0, session.index.0 + 1)
            }
            (Doing::Write { seq, .. }, Outcome::Applied { at, effect }) => {
                let Some(session) = self.session else { return Ok(None) };
                canon.answered(&who, (session, *seq), *at, effect)?;
                self.writes += 1;
                (at.index.0, at.index.0 + 1)
            }
            (Doing::Read { key }, Outcome::Read { at, found }) => {
                canon.read(&who, key, *at, found.as_ref())?;
                self.reads += 1;
                (at.0, at.0)
            }
            (doing, outcome) => {
                ensure!(false, Once, "{who} was told {outcome:?} of {doing:?}");
                return Ok(None);
            }
        };
        self.over(&who, LogIndex(position))?;
        Ok(Some(end))
    }

    fn over(&mut self, who: &str, position: LogIndex) -> Check {
        ensure!(
            position.0 >= self.floor,
            Linearizable,
            "{who}: {:?} took place at {position}, but operations up to {} were over before it began",
            self.doing,
            self.floor
        );
        self.doing = None;
        self.answered += 1;
        Ok(())
    }
}
