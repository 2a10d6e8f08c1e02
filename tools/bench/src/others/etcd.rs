//! Starts a three-member etcd cluster, and sends it the gRPC calls `Put`, `Range`, `Txn` and `Watch`. Only the parts of
//! HTTP/2 (RFC 9113) that these calls need are implemented.

pub(super) mod watch;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Stdio;

use super::PATIENCE;
use super::drive::{Dialect, Operation};
use crate::hosts::{HOSTS, Hosts};
use crate::load::partner;
use crate::process::{Process, serve};

/// A frame's header: length (3 B), type, flags, stream (4 B).
const HEADER: usize = 9;
// Types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
/// Flag: this SETTINGS or PING frame acknowledges the peer's frame.
const ACK: u8 = 1;
/// Flag: nothing follows on this stream.
const END_STREAM: u8 = 1;
/// Flag: all headers are in this frame.
const END_HEADERS: u8 = 4;
/// The ID of the setting for each stream's initial flow-control window.
const INITIAL_WINDOW_SIZE: u16 = 4;
/// A flow-control window large enough that a run never has to extend it.
const WINDOW: u32 = (1 << 31) - 1;
/// A connection's default flow-control window.
const WINDOW_AT_FIRST: u32 = 65_535;
/// The headers of a repeated call, as indexes into HPACK's static table (RFC 7541) and the dynamic one that
/// [`Grpc::headers`] fills.
const AGAIN: [u8; 6] = [0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe];

/// The gRPC state of one connection.
#[derive(Default)]
pub(crate) struct Grpc {
    asked: u32,
    /// The call whose headers are in the server's dynamic table.
    known: Option<Operation>,
    /// Streams that have delivered a message but have not ended.
    answered: BTreeSet<u32>,
}

/// Appends a frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    out.extend_from_slice(&length);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Appends a field of bytes in the encoding of protocol buffers.
fn field(number: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(number << 3 | 2);
    let mut len = bytes.len();
    while len > 0x7f {
        out.push(len as u8 | 0x80);
        len >>= 7;
    }
    out.push(len as u8);
    out.extend_from_slice(bytes);
}

/// Encodes a call's headers with literal values, which the server adds to its dynamic table.
fn header_block(path: &str) -> Vec<u8> {
    let mut block = AGAIN[..2].to_vec();
    // Header names are static table indexes, except `te`, which has none.
    for (name, value) in
        [(&b"\x44"[..], path), (b"\x41", "etcd"), (b"\x5f", "application/grpc"), (b"\x40\x02te", "trailers")]
    {
        block.extend_from_slice(name);
        block.push(value.len() as u8);
        block.extend_from_slice(value.as_bytes());
    }
    block
}

/// Frames an encoded protobuf message for gRPC, by prefixing the compression flag and the length.
fn message(encoded: &[u8]) -> Vec<u8> {
    [&[0][..], &(encoded.len() as u32).to_be_bytes(), encoded].concat()
}

impl Grpc {
    /// The headers of a call: literal the first time, and indexed afterwards.
    fn headers(&mut self, operation: Operation) -> Vec<u8> {
        if self.known.replace(operation) == Some(operation) {
            return AGAIN.to_vec();
        }
        let path = match operation {
            Operation::Get => "/etcdserverpb.KV/Range",
            Operation::Put | Operation::PutRandom => "/etcdserverpb.KV/Put",
            Operation::PutPair => "/etcdserverpb.KV/Txn",
        };
        header_block(path)
    }

    /// Appends the connection preface.
    fn greet(out: &mut Vec<u8>) {
        out.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        let mut setting = INITIAL_WINDOW_SIZE.to_be_bytes().to_vec();
        setting.extend_from_slice(&WINDOW.to_be_bytes());
        frame(SETTINGS, 0, 0, &setting, out);
        frame(WINDOW_UPDATE, 0, 0, &(WINDOW - WINDOW_AT_FIRST).to_be_bytes(), out);
    }
}

impl Dialect for Grpc {
    fn ask(&mut self, operation: Operation, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        if self.asked == 0 {
            Self::greet(out);
        }
        let stream = 2 * self.asked + 1;
        self.asked += 1;
        frame(HEADERS, END_HEADERS, stream, &self.headers(operation), out);
        let single = |key: &[u8]| {
            let mut request = Vec::with_capacity(key.len() + value.len() + 16);
            field(1, key, &mut request);
            if operation != Operation::Get {
                field(2, value, &mut request);
            }
            request
        };
        let mut request = Vec::new();
        if operation == Operation::PutPair {
            for key in [key, &partner(key)] {
                // Wrap the put in `RequestOp.request_put`, and append that to `TxnRequest.success`.
                let mut op = Vec::new();
                field(2, &single(key), &mut op);
                field(2, &op, &mut request);
            }
        } else {
            request = single(key);
        }
        frame(DATA, END_STREAM, stream, &message(&request), out);
    }

    fn hear(&mut self, inbound: &[u8], out: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize, String> {
        let mut at = 0;
        while let Some((header, rest)) = inbound[at..].split_first_chunk::<HEADER>() {
            let [a, b, c, kind, flags, stream @ ..] = *header;
            let (len, stream) = (u32::from_be_bytes([0, a, b, c]) as usize, u32::from_be_bytes(stream));
            let Some(payload) = rest.get(..len) else { break };
            match kind {
                DATA => _ = self.answered.insert(stream),
                SETTINGS | PING if flags & ACK == 0 => {
                    frame(kind, ACK, 0, if kind == PING { payload } else { &[] }, out);
                }
                RST_STREAM | GOAWAY => return Err(format!("HTTP/2 frame {kind}: {payload:?}")),
                _ => {}
            }
            if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                // A call that fails has a status and no message.
                if !self.answered.remove(&stream) {
                    return Err(format!("a call failed: {}", String::from_utf8_lossy(payload)));
                }
                done.push(u64::from(stream / 2));
            }
            at += HEADER + len;
        }
        Ok(at)
    }
}

/// Starts three etcd members that keep their data in `directory`.
///
/// # Errors
/// If they do not become ready in time.
pub(super) fn start(
    program: &Path,
    hosts: Hosts,
    port: u16,
    directory: &Path,
) -> Result<Vec<Process>, String> {
    let client = |at: u16| format!("http://{}", hosts.addr(at, port + at));
    let peer = |at: u16| format!("http://{}", hosts.addr(at, port + HOSTS + at));
    let cluster: Vec<String> = (0..HOSTS).map(|at| format!("n{at}={}", peer(at))).collect();
    let mut processes = Vec::new();
    for at in 0..HOSTS {
        let started = hosts.start(at, program, |command| {
            command.args(["--name", &format!("n{at}"), "--data-dir"]).arg(directory.join(at.to_string()));
            command.args(["--listen-client-urls", &client(at), "--advertise-client-urls", &client(at)]);
            command.args(["--listen-peer-urls", &peer(at), "--initial-advertise-peer-urls", &peer(at)]);
            command.args(["--initial-cluster", &cluster.join(","), "--logger", "zap"]);
            command.stdout(Stdio::null()).stderr(Stdio::null());
        });
        processes.push(started.map_err(|error| format!("etcd: {error}"))?);
    }
    let members = hosts.addrs(HOSTS, port);
    serve(&mut processes, PATIENCE, || leader(&members).is_ok());
    leader(&members)?;
    Ok(processes)
}

/// The leader's client address.
///
/// # Errors
/// If there is no leader.
pub(super) fn leader(members: &[SocketAddr]) -> Result<SocketAddr, String> {
    let leader = members.iter().copied().find(|member| leads(*member).unwrap_or(false));
    leader.ok_or_else(|| format!("etcd has no leader among {members:?}: are the ports free?"))
}

/// Whether the member's metrics page reports that it is the leader.
fn leads(member: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(member)?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    Ok(page.lines().any(|line| line == "etcd_server_is_leader 1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_calls_send_indexed_headers() {
        let mut grpc = Grpc::default();
        let first = grpc.headers(Operation::Put);
        assert!(first.len() > 50 && first.starts_with(&[0x83, 0x86, 0x44, 20]));
        assert_eq!(grpc.headers(Operation::Put), AGAIN);
        assert_ne!(grpc.headers(Operation::Get), AGAIN);
    }

    #[test]
    fn a_call_is_done_when_its_stream_ends_after_a_message() {
        let (mut grpc, mut inbound, mut out, mut done) =
            (Grpc::default(), Vec::new(), Vec::new(), Vec::new());
        frame(SETTINGS, 0, 0, &[0; 6], &mut inbound);
        frame(PING, 0, 0, &[7; 8], &mut inbound);
        frame(HEADERS, END_HEADERS, 3, &[], &mut inbound);
        frame(DATA, 0, 3, &[0; 5], &mut inbound);
        let whole = inbound.len();
        frame(HEADERS, END_HEADERS | END_STREAM, 3, &[1], &mut inbound);
        assert_eq!(grpc.hear(&inbound[..inbound.len() - 1], &mut out, &mut done), Ok(whole));
        assert_eq!((out.len(), done.len()), (HEADER + HEADER + 8, 0));
        assert_eq!(grpc.hear(&inbound[whole..], &mut out, &mut done), Ok(HEADER + 1));
        assert_eq!(done, [1]);
        // A status without a message is a failed call.
        grpc.hear(&inbound[whole..], &mut out, &mut done).unwrap_err();
    }
}
