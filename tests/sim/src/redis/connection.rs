//! The client's end of a Redis connection. Workloads are `async` functions, which the driver polls in virtual time.

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use haystack_kit::Dice;
use haystack_resp::{Protocol, Reply};

use super::health::may_block;
use super::replies::is_unavailable;
use super::socket::{Death, Socket};
use super::{Gateways, Ledger};
use crate::check::{Violation, ensure};

pub(crate) use super::socket::Command;

pub(crate) struct Connection {
    pub(crate) dice: Dice,
    pub(super) settings: Gateways,
    pub(super) socket: Rc<RefCell<Socket>>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    pub(super) gateway_death: Death,
}

/// Splits a line into a command's arguments.
pub(crate) fn command(line: &str) -> Command {
    line.split(' ').map(str::to_owned).collect()
}

pub(crate) fn script(name: &str, source: &str, rest: &str) -> Command {
    [vec![name.to_owned(), source.to_owned()], command(rest)].concat()
}

pub(crate) fn transaction(lines: impl IntoIterator<Item = String>) -> Vec<Command> {
    [vec![command("MULTI")], lines.into_iter().map(|line| command(&line)).collect(), vec![command("EXEC")]]
        .concat()
}

/// Decodes one reply and advances `bytes` past it. Returns `None` if the reply is incomplete or malformed. The pushes
/// and maps of RESP3 become arrays.
pub(super) fn decode(bytes: &mut &[u8]) -> Option<Reply> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let (kind, text) = std::str::from_utf8(&bytes[..end]).ok()?.split_at_checked(1)?;
    *bytes = &bytes[end + 2..];
    Some(match (kind, text) {
        ("+", _) => Reply::Status(text.to_owned().into()),
        ("-", _) => Reply::error(text.to_owned()),
        (":", _) => Reply::Integer(text.parse().ok()?),
        ("$", "-1") | ("_", "") => Reply::Nil,
        ("*", "-1") => Reply::NilArray,
        ("$", _) => {
            let (value, rest) = bytes.split_at_checked(text.parse().ok()?)?;
            *bytes = rest.strip_prefix(b"\r\n")?;
            Reply::Bulk(Bytes::copy_from_slice(value))
        }
        ("*" | ">" | "%", _) => {
            let len = text.parse::<usize>().ok()? * if kind == "%" { 2 } else { 1 };
            Reply::Array((0..len).map(|_| decode(bytes)).collect::<Option<_>>()?)
        }
        _ => return None,
    })
}

impl Connection {
    pub(super) fn ledger(&self) -> RefMut<'_, Ledger> {
        self.ledger.borrow_mut()
    }

    pub(crate) fn now(&self) -> u64 {
        self.socket.borrow().now
    }

    /// Sleeps for the think time, and returns whether the workload should continue.
    pub(crate) async fn think(&mut self) -> bool {
        let now = self.now();
        let think = self.settings.think;
        let until = now + 1 + self.dice.wait(think);
        let is_aligned = self.settings.has_bursts && self.dice.coin();
        self.sleep(if is_aligned { until.next_multiple_of(think) } else { until } - now).await
    }

    /// Sleeps, and returns whether the workload should continue.
    pub(crate) async fn sleep(&self, nanos: u64) -> bool {
        let until = self.now() + nanos;
        poll_fn(|_| {
            let mut socket = self.socket.borrow_mut();
            socket.wakes = until;
            if socket.now >= until { Poll::Ready(socket.is_active) } else { Poll::Pending }
        })
        .await
    }

    /// Sends commands without waiting for their replies.
    pub(crate) fn send(&self, commands: Vec<Command>) {
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for command in &commands {
            let words = command.iter().map(|word| Reply::Bulk(word.clone().into()));
            Reply::Array(words.collect()).encode(Protocol::V2, &mut bytes);
            ends.push(bytes.len());
        }
        let mut socket = self.socket.borrow_mut();
        socket.pending.iter_mut().for_each(|(_, following)| *following += bytes.len());
        socket
            .pending
            .extend(commands.into_iter().zip(ends).map(|(command, end)| (command, bytes.len() - end)));
        socket.unsent.extend(bytes);
    }

    pub(crate) fn unanswered(&self) -> usize {
        self.socket.borrow().pending.len()
    }

    /// The replies that have arrived since the last call.
    pub(crate) fn take_replies(&self) -> Vec<Reply> {
        std::mem::take(&mut self.socket.borrow_mut().replies)
    }

    /// Closes the connection, as a client does after its timeout.
    pub(crate) fn close(self) {
        self.socket.borrow_mut().is_closing = true;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.socket.borrow().closed.is_some()
    }

    /// Sends commands and waits for their replies. Half of the pipelines end with an `ECHO` of a random marker, which
    /// reveals a missing or extra reply.
    pub(crate) async fn pipeline(&mut self, mut commands: Vec<Command>) -> Result<Vec<Reply>, Violation> {
        let start = self.now();
        let blocks = commands.iter().any(|command| may_block(command));
        let bound = self.settings.latency_max.map(|nanos| (nanos, commands.clone()));
        // An `ECHO` after a blocking pop could clear the pop's unacknowledged delivery before the task has seen the element.
        let may_echo = self.socket.borrow().messages.is_none() && !blocks;
        let mark = (self.dice.coin() && may_echo).then(|| self.dice.u64().to_string());
        commands.extend(mark.iter().map(|mark| command(&format!("ECHO {mark}"))));
        self.send(commands);
        let mut replies = poll_fn(|_| {
            let mut socket = self.socket.borrow_mut();
            socket.wakes = u64::MAX;
            if socket.pending.is_empty() {
                Poll::Ready(std::mem::take(&mut socket.replies))
            } else {
                Poll::Pending
            }
        })
        .await;
        if let Some((nanos, commands)) = bound {
            let took = self.now() - start;
            ensure!(blocks || took <= nanos, Progress, "{took} ns in a healthy cluster, for {commands:?}");
        }
        if let Some(mark) = mark {
            let last = replies.pop();
            ensure!(last == Some(Reply::Bulk(mark.into())), Integrity, "ECHO was answered with {last:?}");
        }
        Ok(replies)
    }

    /// Sends a pipeline and returns its last reply.
    pub(crate) async fn ask(&mut self, commands: Vec<Command>) -> Result<Reply, Violation> {
        Ok(self.pipeline(commands).await?.pop().expect("there is a command"))
    }

    pub(super) async fn select(&mut self, database: u8) -> Result<(), Violation> {
        match self.ask(vec![command(&format!("SELECT {database}"))]).await? {
            Reply::Status(_) => Ok(()),
            reply => Err(super::replies::unexpected(&reply)),
        }
    }

    /// Selects the database of the run's shared collections, and returns the prefix of their keys.
    pub(super) async fn enter_key_space(&mut self) -> Result<&'static str, Violation> {
        let (database, prefix) = self.settings.key_space;
        self.select(database).await.map(|()| prefix)
    }

    /// Subscribes to a pattern, and returns the reply.
    pub(crate) async fn subscribe(&mut self, pattern: &str) -> Result<Reply, Violation> {
        self.socket.borrow_mut().messages.get_or_insert_default();
        self.ask(vec![command(&format!("PSUBSCRIBE {pattern}"))]).await
    }

    /// The channels and payloads of the messages since the last call.
    pub(crate) fn take_messages(&self) -> Vec<(Bytes, Bytes)> {
        self.socket.borrow_mut().messages.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The [pushes](Socket::pushes) since the last call.
    pub(crate) fn take_pushes(&self) -> Vec<(Reply, Option<Command>)> {
        std::mem::take(&mut self.socket.borrow_mut().pushes)
    }

    /// Repeats a command while it fails without effect, or gets `OOM`. A full disk refuses even `HAYSTACK.RESOLVE`.
    pub(super) async fn retry(&mut self, command: Command) -> Result<Reply, Violation> {
        loop {
            match self.ask(vec![command.clone()]).await? {
                Reply::Error(text) if text.starts_with("OOM") => self.think().await,
                reply if is_unavailable(&reply) => self.think().await,
                reply => return Ok(reply),
            };
        }
    }
}
