//! Closed-loop Redis clients in all zones, driven by one thread so that they leave the processors to the servers.

use std::fmt::Display;
use std::io::{ErrorKind, Read as _, Write as _};
use std::time::{Duration, Instant};

use haystack_launcher::requests::command;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{ClockId, clock_gettime};

use super::Fallible;
use super::systems::System;
use super::workloads::Workload;

/// The time that the last operations get after the end of a measurement.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Outcome {
    /// Successful operations per second.
    pub(super) rate: f64,
    pub(super) errors: u64,
    /// The servers' processor time per operation, without that of script interpreters.
    pub(super) cost: Duration,
    /// The median duration of an operation.
    pub(super) median: Duration,
}

impl Outcome {
    /// Counts an error, and prints it if it is the first.
    pub(super) fn fail(&mut self, error: impl Display) {
        if self.errors == 0 {
            eprintln!("{error}");
        }
        self.errors += 1;
    }
}

pub(super) struct Load<'a> {
    pub(super) system: &'a System<'a>,
    pub(super) workload: Workload,
    pub(super) clients: u16,
    /// Further connections, which block for jobs. If there are any, an operation lasts until one of them has its job.
    pub(super) workers: u16,
    /// The zone of the first client. The others follow in rotation.
    pub(super) first_zone: u16,
    pub(super) duration: Duration,
}

struct Client {
    stream: TcpStream,
    inbound: Vec<u8>,
    /// The number of replies that the current operation still needs.
    replies: usize,
    awaits_worker: bool,
    has_failed: bool,
    /// The start of the current operation.
    began: Option<Instant>,
    /// The duration of the measured operations, and the number of those that succeeded.
    busy: Duration,
    done: u32,
}

impl Load<'_> {
    /// Measures the operations that begin after a warm-up, and at least one for each client.
    #[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
    pub(super) fn run(&self, outcome: &mut Outcome) -> Fallible<()> {
        let mut poll = Poll::new()?;
        let mut events = Events::with_capacity(1024);
        let clients = usize::from(self.clients);
        let all = (0..clients + usize::from(self.workers)).map(|index| self.connect(index, &poll));
        let mut all = all.collect::<Fallible<Vec<_>>>()?;
        let mut unique = Duration::try_from(clock_gettime(ClockId::Monotonic))?.as_micros() as u64;
        // A server may not have noticed yet that the previous queue's workers are gone.
        let queue = format!("queue:{unique}");
        let wait = if self.system.is_valkey() && !self.workload.is_read() { "\nWAIT 1 0" } else { "" };
        let from = Instant::now() + self.duration / 4;
        let until = from + self.duration;
        let mut running = clients;
        let mut used = None;
        let mut durations = Vec::new();
        let mut ready: Vec<usize> = (0..all.len()).rev().collect();
        while running > 0 {
            let now = Instant::now();
            if now >= from && used.is_none() {
                used = Some(self.system.processor_time()?);
            }
            for index in ready.drain(..) {
                let client = &mut all[index];
                if client.replies > 0 || client.awaits_worker && !client.has_failed {
                    continue;
                }
                if index >= clients {
                    client.send(&format!("BRPOP {queue} 0{wait}"))?;
                    continue;
                }
                if let Some(began) = client.began.take().filter(|began| *began >= from) {
                    client.busy += now - began;
                    durations.push(now - began);
                    client.done += u32::from(!client.has_failed);
                    running -= usize::from(now >= until);
                }
                if now < until || client.busy.is_zero() {
                    unique += 1;
                    client.began = Some(now);
                    client.awaits_worker = self.workers > 0;
                    client.send(&(self.workload.commands(index, unique, &queue) + wait))?;
                }
            }
            let left = (until + PATIENCE).checked_duration_since(now).ok_or("an operation did not end")?;
            poll.poll(&mut events, Some(if running > 0 { left } else { Duration::ZERO }))?;
            for Token(index) in events.iter().map(|event| event.token()) {
                ready.push(index);
                let Some(replies) = all[index].receive(outcome)? else { continue };
                // A worker's job names the client that sent it.
                if let Some(sender) = replies.split('@').nth(1).and_then(|name| name.parse::<usize>().ok()) {
                    all[sender].awaits_worker = false;
                    ready.push(sender);
                } else if let Some(next) = self.workload.follow_up(index, &replies)? {
                    all[index].send(&(next + wait))?;
                }
            }
        }
        let done: u32 = all.iter().map(|client| client.done).sum();
        outcome.cost = self.system.processor_time()?.saturating_sub(used.unwrap_or_default()) / done.max(1);
        durations.sort_unstable();
        outcome.median = durations.get(durations.len() / 2).copied().unwrap_or_default();
        outcome.rate =
            all[..clients].iter().map(|client| f64::from(client.done) / client.busy.as_secs_f64()).sum();
        Ok(())
    }

    fn connect(&self, index: usize, poll: &Poll) -> Fallible<Client> {
        self.system.enter(self.first_zone.wrapping_add(index as u16))?;
        let stream = std::net::TcpStream::connect(self.system.address(self.workload))?;
        stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true))?;
        let mut stream = TcpStream::from_std(stream);
        poll.registry().register(&mut stream, Token(index), Interest::READABLE)?;
        Ok(Client {
            stream,
            inbound: Vec::new(),
            replies: 0,
            awaits_worker: false,
            has_failed: false,
            began: None,
            busy: Duration::ZERO,
            done: 0,
        })
    }
}

impl Client {
    fn send(&mut self, commands: &str) -> Fallible<()> {
        let mut out = Vec::new();
        for line in commands.lines() {
            command(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut out);
        }
        self.replies = commands.lines().count();
        self.has_failed = false;
        // The socket's buffer is empty, and larger than any operation.
        Ok(self.stream.write_all(&out)?)
    }

    /// Reads replies, and returns them once they are complete, unless one of them is an error.
    fn receive(&mut self, outcome: &mut Outcome) -> Fallible<Option<String>> {
        match self.stream.read_to_end(&mut self.inbound) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Err("the server closed a connection".into()),
        }
        let text = std::str::from_utf8(&self.inbound)?;
        if !is_complete(text, self.replies) {
            return Ok(None);
        }
        if let Some(error) = text.lines().find(|line| line.starts_with('-')) {
            self.has_failed = true;
            outcome.fail(error);
        }
        let replies = (!self.has_failed).then(|| text.to_owned());
        self.replies = 0;
        self.inbound.clear();
        Ok(replies)
    }
}

/// Whether `text` holds this many RESP2 replies. No workload's value contains a line break or starts like a header.
fn is_complete(text: &str, replies: usize) -> bool {
    let announced = |line: &str| match line.split_at_checked(1) {
        Some(("*", count)) => count.parse().unwrap_or(0),
        Some(("$", len)) => usize::from(len != "-1"),
        _ => 0,
    };
    text.ends_with('\n') && text.lines().count() == replies + text.lines().map(announced).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_replies_are_complete_only_with_their_last_byte() {
        let text = "+OK\r\n*3\r\n$-1\r\n*1\r\n$2\r\nab\r\n-ERR no\r\n*-1\r\n:1\r\n";
        (0..=text.len()).for_each(|len| assert_eq!(is_complete(&text[..len], 4), len == text.len(), "{len}"));
    }
}
