//! A minimal Redis client that can send arbitrary bytes, and returns replies without interpreting them.
//!
//! It runs on any [`Stream`], so the tests of real daemons and those in virtual time share it.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};

/// A connection. Its reads and writes block, and fail with `WouldBlock` if the server takes too long.
pub trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

/// A reply. Bytes that are not printable are escaped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frame {
    /// The reply's first line, including its type byte.
    pub line: String,
    /// The content of a string.
    pub body: String,
    /// The elements of an aggregate.
    pub items: Vec<Frame>,
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.line, if self.body.is_empty() { "" } else { " " }, self.body)?;
        self.items.iter().try_for_each(|item| write!(f, " {item}"))
    }
}

impl Frame {
    /// Reads the next reply, unless the connection is closed. It is not generic, so that it is optimized with this crate.
    fn read(input: &mut dyn BufRead) -> Option<Self> {
        let mut line = Vec::new();
        let read = input.read_until(b'\n', &mut line);
        read.inspect_err(|error| assert_ne!(error.kind(), ErrorKind::WouldBlock, "no reply")).ok()?;
        let line = escaped(line.strip_suffix(b"\r\n")?);
        let mut body = String::new();
        let mut count = 0;
        match (&line[..1], line[1..].parse::<usize>()) {
            ("$" | "=", Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                input.read_exact(&mut bytes).expect("a string is cut short");
                body = escaped(bytes.strip_suffix(b"\r\n").expect("a string is longer than announced"));
            }
            ("*" | "~" | ">", Ok(len)) => count = len,
            ("%", Ok(len)) => count = 2 * len,
            _ => {}
        }
        let items = (0..count).map(|_| Self::read(input).expect("an aggregate is cut short")).collect();
        Some(Self { line, body, items })
    }
}

/// Bytes as the text of a [`Frame`].
pub fn escaped(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\'", "'")
}

/// A command in the form that libraries send.
pub fn encode(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    encode_slices(&Vec::from_iter(words.iter().map(AsRef::as_ref)))
}

fn encode_slices(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Encodes commands that are separated by semicolons, and whose words are separated by spaces.
fn encode_lines(commands: &str) -> Vec<u8> {
    commands.split(';').flat_map(|command| encode(&Vec::from_iter(command.split_whitespace()))).collect()
}

/// Repeats a template, with each `#` replaced by the repetition's number.
pub fn each(count: usize, template: &str) -> String {
    (0..count).map(|n| template.replace('#', &n.to_string()) + " ").collect()
}

/// A client.
#[derive(Debug)]
pub struct Raw<S>(pub BufReader<S>);

impl<S: Stream> Raw<S> {
    /// A client on an open connection.
    pub fn new(stream: S) -> Self {
        Self(BufReader::with_capacity(1024, stream))
    }

    /// Sends raw bytes, and returns whether the connection is still open.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        let is_stalled = |error: &io::Error| error.kind() == ErrorKind::WouldBlock;
        let sent = self.0.get_mut().write_all(bytes);
        assert!(!sent.as_ref().is_err_and(is_stalled), "the server does not read");
        sent.is_ok()
    }

    /// The next reply, unless the connection is closed.
    #[expect(clippy::should_implement_trait, reason = "a client is no iterator: it also sends")]
    pub fn next(&mut self) -> Option<Frame> {
        Frame::read(&mut self.0)
    }

    /// Sends a command, and returns its reply.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Frame {
        self.send(&encode(words));
        self.next().expect("the connection was closed")
    }

    /// Sends a command, and returns its reply as one line of text.
    pub fn ask(&mut self, words: &[&str]) -> String {
        self.call(words).to_string()
    }

    /// Sends inline commands, which `; ` separates, as one pipeline. Returns their replies separated in the same way.
    pub fn pipeline(&mut self, commands: &str) -> String {
        self.send((commands.replace("; ", "\r\n") + "\r\n").as_bytes());
        commands.split("; ").map(|_| read(self)).collect::<Vec<_>>().join("; ")
    }
}

/// The next reply as one line of text.
pub fn read(redis: &mut Raw<impl Stream>) -> String {
    redis.next().expect("the connection was closed").to_string()
}

/// Sends inline commands, which are separated by semicolons.
pub fn send(redis: &mut Raw<impl Stream>, lines: &str) {
    assert!(redis.send((lines.replace(';', "\n") + "\n").as_bytes()));
}

/// Sends inline commands, which are separated by semicolons, and returns the last reply.
pub fn ask(redis: &mut Raw<impl Stream>, lines: &str) -> String {
    send(redis, lines);
    lines.split(';').fold(String::new(), |_, _| read(redis))
}

/// Like [`ask`], for commands that are too long to be inline. Their words cannot be quoted.
pub fn run(redis: &mut Raw<impl Stream>, commands: &str) -> Frame {
    redis.send(&encode_lines(commands));
    commands.split(';').fold(None, |_, _| redis.next()).expect("the connection was closed")
}

/// [Runs](run) commands, and asserts the last reply.
#[track_caller]
pub fn check(redis: &mut Raw<impl Stream>, commands: &str, expected: &str) {
    let reply = run(redis, commands).to_string();
    assert!(reply == expected, "{commands:.80}: expected {expected:.80}, got {reply:.300}");
}

/// Runs a command for elements that are numbered from 0, in parts. `#` in `element` stands for the number.
pub fn load(redis: &mut Raw<impl Stream>, command: &str, element: &str, count: usize) {
    let elements: Vec<String> = (0..count).map(|n| element.replace('#', &n.to_string())).collect();
    for part in elements.chunks(5000) {
        let reply = run(redis, &format!("{command} {}", part.join(" "))).line;
        assert!(reply.starts_with([':', '+']), "{command}: {reply}");
    }
}

/// Adds keys until not even a tiny one fits. Each `round` has keys of its own.
pub fn fill(redis: &mut Raw<impl Stream>, round: usize) {
    // The rows of an earlier trim are freed in the background, and small values alone cannot make up for them.
    let fills = |pass| {
        [500_000, 50_000, 5000, 500, 1].into_iter().all(|size| {
            let set = |n| redis.ask(&["SET", &format!("fill{round}.{size}.{n}"), &"x".repeat(size)]);
            let refusal = (1000 * pass..1000 * (pass + 1)).map(set).find(|reply| reply != "+OK");
            refusal.inspect(|refusal| assert!(refusal.starts_with("-OOM"), "{refusal}")).is_some()
        })
    };
    assert!((0..10).any(fills), "the store never filled up");
}

/// Runs a SCAN to completion, and returns its keys sorted and deduplicated. `page` sends one SCAN with the given cursor.
pub fn scan(mut page: impl FnMut(&str) -> Frame) -> Vec<String> {
    let mut cursor = "0".to_owned();
    let mut keys = BTreeSet::new();
    loop {
        let reply = page(&cursor);
        let [next, found] = &reply.items[..] else { panic!("SCAN {cursor}: {reply}") };
        keys.extend(found.items.iter().map(|key| key.body.clone()));
        if next.body == "0" {
            return keys.into_iter().collect();
        }
        cursor.clone_from(&next.body);
    }
}
