//! The Redis client of the loads. One thread drives all connections, so that it leaves the processors to the servers.
//! Each connection has at most one pipeline in flight.

mod pipeline;

use std::collections::VecDeque;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use redis::IntoConnectionInfo as _;
use redis::io::tcp::TcpSettings;

use crate::process::now;
use crate::{Fallible, interrupt};
pub(crate) use pipeline::{Encoder, Pipeline};

/// The longest wait for a reply, unless the caller sets a deadline.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Opens a blocking connection, for single commands whose replies are needed. Its reads and writes time out.
pub(crate) fn connect(server: SocketAddr) -> Fallible<redis::Connection> {
    let info = format!("redis://{server}").into_connection_info()?;
    let info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    let connection = redis::Client::open(info)?.get_connection_with_timeout(TIMEOUT);
    let connection = connection.map_err(|error| format!("{server}: {error}"))?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Sends all pipelines on `count` connections, which are spread over the servers. An error reply ends the run.
pub(crate) fn send_all(
    servers: &[SocketAddr],
    count: usize,
    pipelines: impl IntoIterator<Item = Fallible<Pipeline>>,
) -> Fallible<()> {
    let mut connections = Connections::open(servers.iter().copied().cycle().take(count).map(Ok))?;
    let mut pipelines = pipelines.into_iter().fuse();
    let mut idle = VecDeque::from_iter(0..count);
    loop {
        while let Some(&index) = idle.front()
            && let Some(pipeline) = pipelines.next()
        {
            idle.pop_front();
            connections.send(index, pipeline?)?;
        }
        if idle.len() == count {
            return Ok(());
        }
        for (index, replies) in connections.receive(now() + TIMEOUT)? {
            replies.error.map_or(Ok(()), Err)?;
            idle.push_back(index);
        }
    }
}

/// Like [`send_all`], for one server. It expands each template once, and sends `depth` of them in a pipeline.
pub(crate) fn send_templates(
    server: SocketAddr,
    count: usize,
    depth: usize,
    templates: impl IntoIterator<Item = impl AsRef<str>>,
) -> Fallible<()> {
    let mut encoder = Encoder::new();
    let mut templates = templates.into_iter().peekable();
    let pipelines = std::iter::from_fn(|| {
        templates.peek().is_some().then(|| encoder.pipeline(templates.by_ref().take(depth)))
    });
    send_all(&[server], count, pipelines)
}

/// The RESP2 replies to one pipeline.
#[derive(Default)]
pub(crate) struct Replies {
    pub(crate) bytes: Vec<u8>,
    /// The first error, which may be inside an array.
    pub(crate) error: Option<String>,
    /// The number of bytes that have been parsed, and of values that must still follow them.
    parsed: usize,
    awaited: usize,
}

impl Replies {
    /// Parses the values that have arrived whole.
    fn parse(&mut self) {
        while self.awaited > 0 {
            let rest = &self.bytes[self.parsed..];
            let Some(end) = rest.windows(2).position(|pair| pair == b"\r\n") else { return };
            let line = String::from_utf8_lossy(&rest[..end]);
            let mut len = end + 2;
            // A null has the length -1, which does not parse.
            match (rest[0], line.get(1..).and_then(|number| number.parse::<usize>().ok())) {
                (b'$', Some(bytes)) if rest.len() < len + bytes + 2 => return,
                (b'$', Some(bytes)) => len += bytes + 2,
                (b'*', Some(elements)) => self.awaited += elements,
                (b'-', _) => _ = self.error.get_or_insert_with(|| line.into_owned()),
                _ => {}
            }
            self.parsed += len;
            self.awaited -= 1;
        }
    }
}

struct Connection {
    stream: TcpStream,
    /// The bytes that did not fit into the socket's buffer.
    unsent: VecDeque<u8>,
    replies: Replies,
}

impl Connection {
    fn flush(&mut self) -> Fallible<()> {
        while !self.unsent.is_empty() {
            match self.stream.write(self.unsent.as_slices().0) {
                Ok(sent) => drop(self.unsent.drain(..sent)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Reads what has arrived, and returns the replies if that completes them.
    fn receive(&mut self) -> Fallible<Option<Replies>> {
        match self.stream.read_to_end(&mut self.replies.bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Err("the server closed a connection".into()),
        }
        let was_busy = self.replies.awaited > 0;
        self.replies.parse();
        Ok((was_busy && self.replies.awaited == 0).then(|| std::mem::take(&mut self.replies)))
    }
}

pub(crate) struct Connections {
    poll: Poll,
    events: Events,
    all: Vec<Connection>,
}

impl Connections {
    /// Connects to each server before it takes the next, so that the iterator may move this thread between zones.
    pub(crate) fn open(servers: impl Iterator<Item = Fallible<SocketAddr>>) -> Fallible<Self> {
        let poll = Poll::new()?;
        let mut all = Vec::new();
        for server in servers {
            let server = server?;
            let stream =
                std::net::TcpStream::connect(server).map_err(|error| format!("{server}: {error}"))?;
            stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true))?;
            let mut stream = TcpStream::from_std(stream);
            poll.registry().register(
                &mut stream,
                Token(all.len()),
                Interest::READABLE | Interest::WRITABLE,
            )?;
            all.push(Connection { stream, unsent: VecDeque::new(), replies: Replies::default() });
        }
        Ok(Self { poll, events: Events::with_capacity(1024), all })
    }

    /// Whether a connection has a pipeline in flight.
    pub(crate) fn is_busy(&self, index: usize) -> bool {
        self.all[index].replies.awaited > 0
    }

    /// Sends a pipeline, which must not be empty, on a connection that is not busy.
    pub(crate) fn send(&mut self, index: usize, pipeline: Pipeline) -> Fallible<()> {
        let connection = &mut self.all[index];
        connection.replies.awaited = pipeline.commands;
        connection.unsent = pipeline.bytes.into();
        connection.flush()
    }

    /// Waits for the sockets once, and returns the connections whose pipelines have been answered, if any.
    pub(crate) fn receive(&mut self, deadline: Instant) -> Fallible<Vec<(usize, Replies)>> {
        let polled = self.poll.poll(&mut self.events, Some(deadline.saturating_duration_since(now())));
        interrupt::check()?;
        polled?;
        if now() >= deadline {
            return Err("an operation did not end".into());
        }
        let mut answered = Vec::new();
        for Token(index) in self.events.iter().map(|event| event.token()) {
            self.all[index].flush()?;
            answered.extend(self.all[index].receive()?.map(|replies| (index, replies)));
        }
        Ok(answered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_replies_are_complete_only_with_their_last_byte() {
        let mut replies = Replies { awaited: 4, ..Replies::default() };
        for byte in b"+OK\r\n*3\r\n$-1\r\n*1\r\n$6\r\n-a\r\n*9\r\n-ERR no\r\n*-1\r\n:1\r\n" {
            assert!(replies.awaited > 0);
            replies.bytes.push(*byte);
            replies.parse();
        }
        assert_eq!((replies.awaited, replies.error.as_deref()), (0, Some("-ERR no")));
    }
}
