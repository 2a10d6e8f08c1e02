//! Runs the event loop during blocking calls, and keeps the results that have not been collected yet.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::directory::PartitionMap;

use super::answer;
use crate::core::{Answer, Client, Completion, Inspected, OpId, Operation, data};
use crate::event_loop::EventLoop;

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
    /// Uncollected results of requests started by `submit_data`.
    data_ready: VecDeque<data::Completion>,
    /// The number of requests started by `submit_data` that are still in flight.
    data_in_flight: usize,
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
            data_ready: VecDeque::new(),
            data_in_flight: 0,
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
        let now = self.io.now();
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
            let now = self.io.now();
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
        while !self.io.has_map() && self.io.now() < deadline && !self.io.client.is_incompatible(self.io.now())
        {
            self.turn(deadline)?;
        }
        self.io.map()
    }

    /// Starts a request with `submit`, which receives the current time and the deadline.
    pub(super) fn start<T>(&mut self, submit: impl FnOnce(&mut Client, Instant, Instant) -> T) -> T {
        let now = self.io.now();
        submit(&mut self.io.client, now, now + self.timeout)
    }

    /// Starts an admin request as [`Self::start`] does, and waits for its reply.
    pub(super) fn admin(
        &mut self,
        submit: impl FnOnce(&mut Client, Instant, Instant) -> Result<OpId, Error>,
    ) -> Result<AdminReply, Error> {
        let op = self.start(submit)?;
        answer::admin(self.finish(op)?)
    }

    pub(super) fn inspection(&mut self) -> Result<Option<Inspected>, Error> {
        loop {
            let inspected = self.io.client.poll_inspection();
            if inspected.is_some() || !self.io.client.is_awaiting() {
                return Ok(inspected);
            }
            self.turn(Instant::from_nanos(u64::MAX))?;
        }
    }

    pub(super) fn call(&mut self, operation: Operation) -> End {
        let deadline = self.deadline();
        self.make_room(operation.bytes(), deadline)?;
        let op = self.io.client.submit(self.io.now(), operation, deadline)?;
        self.finish(op)
    }

    pub(super) fn submit(&mut self, operation: Operation, via: u16) -> Result<OpId, Error> {
        let deadline = self.deadline();
        self.note_submission()?;
        self.make_room(operation.bytes(), deadline)?;
        self.io.client.submit_via(self.io.now(), operation, via, deadline)
    }

    pub(super) fn submit_data(&mut self, request: data::Request) -> Result<OpId, Error> {
        let deadline = self.deadline();
        self.note_submission()?;
        self.make_room(request.bytes(), deadline)?;
        self.io.client.submit_data(self.io.now(), request, deadline).inspect(|_| self.data_in_flight += 1)
    }

    pub(super) fn completion(&mut self, wait: Duration) -> Result<Option<Completion>, Error> {
        self.wait_while(wait, |this| {
            this.ready.is_empty() && this.io.client.outstanding() > this.data_in_flight
        })?;
        Ok(self.ready.pop_front())
    }

    pub(super) fn data_completion(&mut self, wait: Duration) -> Result<Option<data::Completion>, Error> {
        self.wait_while(wait, |this| this.data_ready.is_empty() && this.data_in_flight > 0)?;
        Ok(self.data_ready.pop_front())
    }

    fn note_submission(&mut self) -> Result<(), Error> {
        self.unserved += 1;
        if self.unserved >= SUBMISSIONS_PER_TURN {
            self.turn(Instant::ZERO)?;
            self.harvest();
        }
        Ok(())
    }

    fn wait_while(&mut self, wait: Duration, is_pending: impl Fn(&Self) -> bool) -> Result<(), Error> {
        let until = self.io.now() + wait;
        self.harvest();
        let mut is_late = false;
        while is_pending(self) && !is_late {
            is_late = self.io.now() >= until;
            self.turn(until)?;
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
            match self.submit(operation, 0) {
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
        self.io.client.outstanding() + self.ready.len() + self.data_ready.len()
    }

    fn deadline(&self) -> Instant {
        self.io.now() + self.timeout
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

    /// Waits until the limits admit an operation of `bytes`, or until `deadline`.
    fn make_room(&mut self, bytes: usize, deadline: Instant) -> Result<(), Error> {
        self.check_uncollected()?;
        while !self.io.client.has_room_for(bytes) && self.io.now() < deadline {
            self.turn(deadline)?;
            self.harvest();
        }
        Ok(())
    }

    fn check_uncollected(&self) -> Result<(), Error> {
        if self.ready.len() + self.data_ready.len() >= self.most { Err(Error::Busy) } else { Ok(()) }
    }

    fn harvest(&mut self) {
        while let Some(completion) = self.io.client.poll_completion() {
            self.ready.push_back(completion);
        }
        while let Some(completion) = self.io.client.poll_data_completion() {
            self.data_in_flight -= 1;
            self.data_ready.push_back(completion);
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
