//! Runs the event loop during blocking calls, and keeps the results that have not been collected yet.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::directory::PartitionMap;

use super::answer;
use crate::core::data::{Control, Request};
use crate::core::{AdminTarget, Answer, Completion, OpId, Operation};
use crate::event_loop::{self, EventLoop};

/// The socket is serviced after this many submissions, so that sending overlaps with submitting.
const SUBMISSIONS_PER_TURN: u32 = 64;
/// How often the keeper thread services an active connection. This is about the links' acknowledgement delay.
pub(super) const KEEPER_PAUSE: Duration = Duration::from_millis(10);
/// The keeper thread's longest sleep.
const KEEPER_SLEEP_MAX: Duration = Duration::from_secs(1);

/// The result of an operation.
pub(super) type End = Result<Answer, Error>;

/// Runs the client's event loop inside blocking calls.
pub(super) struct Driver {
    pub(super) io: EventLoop,
    pub(super) timeout: Duration,
    /// The maximum number of uncollected results.
    most: usize,
    /// Uncollected results of operations started by `submit`.
    ready: VecDeque<Completion>,
    /// The number of submissions since the event loop last ran.
    unserved: u32,
    /// Whether a call was made since the keeper thread last ran.
    was_called: bool,
    /// Whether the keeper thread is in a long sleep.
    is_keeper_away: bool,
}

impl Driver {
    pub(super) const fn new(io: EventLoop, timeout: Duration, most: usize) -> Self {
        Self {
            io,
            timeout,
            most,
            ready: VecDeque::new(),
            unserved: 0,
            was_called: false,
            is_keeper_away: false,
        }
    }

    /// Records a call. Returns whether the keeper thread must be woken.
    pub(super) const fn note_call(&mut self) -> bool {
        self.was_called = true;
        core::mem::replace(&mut self.is_keeper_away, false)
    }

    /// Services the links if no recent call has, and returns how long the keeper thread may sleep.
    pub(super) fn keep(&mut self) -> Duration {
        if core::mem::take(&mut self.was_called) {
            return KEEPER_PAUSE;
        }
        // Ignore an I/O error here: the application's next call hits it too, and reports it.
        if self.tend().is_err() {
            return KEEPER_SLEEP_MAX;
        }
        let now = event_loop::now();
        let due = self.io.client.poll_timeout().map_or(KEEPER_SLEEP_MAX, |due| due.saturating_since(now));
        let most = if self.io.client.outstanding() > 0 { KEEPER_PAUSE } else { KEEPER_SLEEP_MAX };
        let pause = due.clamp(KEEPER_PAUSE, most);
        self.is_keeper_away = pause > KEEPER_PAUSE;
        pause
    }

    /// Waits until a daemon answers.
    pub(super) fn connect(&mut self) -> Result<(), Error> {
        let deadline = self.deadline();
        while !self.io.is_connected() {
            let now = event_loop::now();
            if now >= deadline || self.io.client.is_incompatible(now) {
                return Err(Error::Unreachable(self.io.client.connection_wait(now)));
            }
            self.turn(deadline)?;
        }
        Ok(())
    }

    /// Waits until a daemon has sent its partition map.
    pub(super) fn map(&mut self) -> Result<&PartitionMap, Error> {
        let deadline = self.deadline();
        while !self.io.has_map()
            && event_loop::now() < deadline
            && !self.io.client.is_incompatible(event_loop::now())
        {
            self.turn(deadline)?;
        }
        self.io.map()
    }

    pub(super) fn admin(&mut self, target: AdminTarget, request: Control) -> Result<AdminReply, Error> {
        answer::admin(self.call(Request::Admin(target, request))?)
    }

    pub(super) fn call(&mut self, request: impl Into<Request>) -> End {
        let op = self.start(request.into(), 0, self.deadline())?;
        self.finish(op)
    }

    pub(super) fn submit(&mut self, request: Request, via: u16) -> Result<OpId, Error> {
        let deadline = self.deadline();
        self.note_submission()?;
        self.start(request, via, deadline)
    }

    /// Starts a request once the limits admit it, or at `deadline`.
    fn start(&mut self, request: Request, via: u16, deadline: Instant) -> Result<OpId, Error> {
        if self.ready.len() >= self.most {
            return Err(Error::Busy);
        }
        let bytes = request.bytes();
        while !self.io.client.has_room_for(bytes) && event_loop::now() < deadline {
            self.turn(deadline)?;
            self.harvest();
        }
        self.io.client.submit_via(event_loop::now(), request, via, deadline)
    }

    pub(super) fn completion(&mut self, wait: Duration) -> Result<Option<Completion>, Error> {
        let until = event_loop::now() + wait;
        self.harvest();
        let mut is_late = false;
        while self.ready.is_empty() && self.io.client.outstanding() > 0 && !is_late {
            is_late = event_loop::now() >= until;
            self.turn(until)?;
            self.harvest();
        }
        Ok(self.ready.pop_front())
    }

    fn note_submission(&mut self) -> Result<(), Error> {
        self.unserved += 1;
        if self.unserved >= SUBMISSIONS_PER_TURN {
            self.turn(Instant::ZERO)?;
            self.harvest();
        }
        Ok(())
    }

    pub(super) fn pipeline(
        &mut self,
        operations: impl Iterator<Item = Operation>,
    ) -> Result<Vec<End>, Error> {
        let mut pipe = Pipe::default();
        for operation in operations {
            match self.submit(operation.into(), 0) {
                Ok(op) => pipe.begin(op),
                Err(error @ Error::Io { .. }) => return Err(error),
                Err(error) => pipe.ends.push(Err(error)),
            }
            self.ready.drain(..).for_each(|completion| pipe.end(completion));
        }
        while !pipe.places.is_empty() {
            match self.completion(self.timeout)? {
                Some(completion) => pipe.end(completion),
                None => assert!(self.io.client.outstanding() > 0, "an operation never completed"),
            }
        }
        self.ready.append(&mut pipe.others);
        Ok(pipe.ends)
    }

    /// Processes pending input and timers and sends pending output, without blocking.
    pub(super) fn tend(&mut self) -> Result<(), Error> {
        self.turn(Instant::ZERO)?;
        self.io.flush()
    }

    pub(super) fn outstanding(&self) -> usize {
        self.io.client.outstanding() + self.ready.len()
    }

    fn deadline(&self) -> Instant {
        event_loop::now() + self.timeout
    }

    /// Waits for the result of `op`. Other results are kept for `completion`.
    fn finish(&mut self, op: OpId) -> End {
        loop {
            while let Some(completion) = self.io.client.poll_completion() {
                if completion.op == op {
                    // There is no need to flush: pending acknowledgements are sent with the next request or by the
                    // keeper thread.
                    return completion.outcome;
                }
                self.ready.push_back(completion);
            }
            self.turn(Instant::from_nanos(u64::MAX))?;
        }
    }

    fn harvest(&mut self) {
        while let Some(completion) = self.io.client.poll_completion() {
            self.ready.push_back(completion);
        }
    }

    fn turn(&mut self, until: Instant) -> Result<(), Error> {
        self.unserved = 0;
        self.io.turn(until)
    }
}

/// Collects a pipeline's results in submission order.
#[derive(Default)]
struct Pipe {
    ends: Vec<End>,
    /// The index of each operation's result.
    places: HashMap<OpId, usize>,
    /// Results of operations that were submitted outside the pipeline.
    others: VecDeque<Completion>,
}

impl Pipe {
    fn begin(&mut self, op: OpId) {
        self.places.insert(op, self.ends.len());
        self.ends.push(Err(Error::Busy));
    }

    fn end(&mut self, completion: Completion) {
        match self.places.remove(&completion.op) {
            Some(place) => self.ends[place] = completion.outcome,
            None => self.others.push_back(completion),
        }
    }
}
