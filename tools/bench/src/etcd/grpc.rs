//! A blocking gRPC client for one call at a time, with messages below 48 kB.
//!
//! It has only as much of HTTP/2 (RFC 9113) and Protocol Buffers as etcd's calls need. A full client would bring an
//! asynchronous runtime, and its processor time would count against etcd on a shared host.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::Fallible;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// The bytes that the server may send, which no measurement reaches. The server's own window needs no tracking, since
/// it has 64 KiB and reopens after a quarter of that, so one request at a time cannot fill it.
const WINDOW: [u8; 4] = (1_u32 << 30).to_be_bytes();
/// The longest payload of a frame that every server accepts.
const FRAME_MAX: usize = 16_384;
/// A message follows a compression flag and its length.
const MESSAGE_PREFIX: usize = 5;
const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

pub(crate) struct Channel {
    socket: BufReader<TcpStream>,
    /// The stream of the latest call. A client's streams have odd numbers.
    stream: u32,
    /// The data of that stream which has not been returned yet.
    received: Vec<u8>,
}

impl Channel {
    /// A call fails if the server is silent for `timeout`. The channel is then unusable.
    pub(crate) fn open(server: SocketAddr, timeout: Duration) -> Fallible<Self> {
        let mut socket = TcpStream::connect(server)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        let settings = frame(SETTINGS, 0, 0, &[&INITIAL_WINDOW_SIZE[..], &WINDOW].concat());
        socket.write_all(&[PREFACE, &settings, &frame(WINDOW_UPDATE, 0, 0, &WINDOW)].concat())?;
        Ok(Self { socket: BufReader::new(socket), stream: 1, received: Vec::new() })
    }

    /// Makes a call with one response.
    pub(crate) fn call(&mut self, path: &str, request: &Message) -> Fallible<Vec<u8>> {
        self.start(path, request, true)?;
        self.receive().map_err(|error| format!("{path}: {error}").into())
    }

    /// Starts a call with its first request.
    pub(crate) fn start(&mut self, path: &str, request: &Message, is_last: bool) -> Fallible<()> {
        self.stream += 2;
        self.received.clear();
        let mut headers = Vec::new();
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "etcd"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ] {
            // A literal field without indexing (RFC 7541, section 6.2.2). Both lengths are below 127.
            headers.extend(
                [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat(),
            );
        }
        let data = [&[0][..], &(request.0.len() as u32).to_be_bytes(), &request.0].concat();
        let mut frames = frame(HEADERS, END_HEADERS, self.stream, &headers);
        let mut chunks = data.chunks(FRAME_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let flags = if is_last && chunks.peek().is_none() { END_STREAM } else { 0 };
            frames.extend(frame(DATA, flags, self.stream, chunk));
        }
        Ok(self.socket.get_mut().write_all(&frames)?)
    }

    /// Waits for the next response of the latest call.
    pub(crate) fn receive(&mut self) -> Fallible<Vec<u8>> {
        loop {
            if let Some(([_, len @ ..], rest)) = self.received.split_first_chunk::<MESSAGE_PREFIX>()
                && let Some(message) = rest.get(..u32::from_be_bytes(*len) as usize)
            {
                let message = message.to_vec();
                self.received.drain(..MESSAGE_PREFIX + message.len());
                return Ok(message);
            }
            self.read_frame()?;
        }
    }

    fn read_frame(&mut self) -> Fallible<()> {
        let mut header = [0; 9];
        self.socket.read_exact(&mut header)?;
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        self.socket.read_exact(&mut payload)?;
        let is_current = u32::from_be_bytes(stream) == self.stream;
        match kind {
            DATA if is_current => self.received.extend(payload),
            // A failed call has trailers, but no response.
            HEADERS if is_current && flags & END_STREAM != 0 => return Err("the call has failed".into()),
            RST_STREAM if is_current => return Err("the server has reset the call".into()),
            GOAWAY => return Err("the server is closing the connection".into()),
            SETTINGS if flags & ACK == 0 => self.socket.get_mut().write_all(&frame(SETTINGS, ACK, 0, &[]))?,
            PING if flags & ACK == 0 => self.socket.get_mut().write_all(&frame(PING, ACK, 0, &payload))?,
            _ => {}
        }
        Ok(())
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// An encoded message, to which fields are appended.
#[derive(Default)]
pub(crate) struct Message(Vec<u8>);

impl Message {
    pub(crate) fn number(self, field: u64, value: u64) -> Self {
        self.varint(field << 3 | VARINT).varint(value)
    }

    pub(crate) fn bytes(self, field: u64, value: impl AsRef<[u8]>) -> Self {
        let mut message = self.varint(field << 3 | LENGTH_DELIMITED).varint(value.as_ref().len() as u64);
        message.0.extend(value.as_ref());
        message
    }

    fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The first bytes or nested message with this field number.
pub(crate) fn field(message: &[u8], wanted: u64) -> Option<&[u8]> {
    find(message, wanted << 3 | LENGTH_DELIMITED).map(|(_, bytes)| bytes)
}

/// The integer or boolean with this field number. A message omits those that are zero.
pub(crate) fn number(message: &[u8], wanted: u64) -> u64 {
    find(message, wanted << 3 | VARINT).map_or(0, |(number, _)| number)
}

/// The number after the first such tag, and the bytes that it delimits. etcd's messages have no fields of fixed width.
fn find(mut message: &[u8], wanted: u64) -> Option<(u64, &[u8])> {
    loop {
        let tag = take_varint(&mut message)?;
        let number = take_varint(&mut message)?;
        let len = if tag & 7 == LENGTH_DELIMITED { number as usize } else { 0 };
        let bytes = message.split_off(..len)?;
        if tag == wanted {
            return Some((number, bytes));
        }
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    Some(bytes.split_off(..=last)?.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_encoded_and_found_behind_others() {
        assert_eq!(
            Message::default().number(1, 150).bytes(2, "ab").0,
            [0x08, 0x96, 0x01, 0x12, 2, b'a', b'b']
        );
        let message = Message::default().bytes(1, [7; 200]).number(2, u64::MAX).bytes(11, "event");
        assert_eq!(field(&message.0, 11), Some(&b"event"[..]));
        assert_eq!(field(&message.0, 2), None);
        assert_eq!([1, 2, 3].map(|wanted| number(&message.0, wanted)), [0, u64::MAX, 0]);
    }
}
