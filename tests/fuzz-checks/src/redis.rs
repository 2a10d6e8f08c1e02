//! Fuzz targets for the Redis port. Each accepts arbitrary bytes, and panics only if an invariant is violated.

use std::net::{Ipv4Addr, SocketAddr};

use haystack_resp::limits::RequestLimits;
use haystack_resp::script::Scope;
use haystack_resp::{
    Config, ConnectionId, Gateway, Parsed, Parser, Pool, Port, Protocol, ProtocolError, Reply,
};
use haystack_wire::Instant;
use haystack_wire::rng::Rng;
use haystack_wire::time::earliest;

const UNIX_MS: u64 = 1_800_000_000_000;
const VALUE_LIMIT: usize = 256;
/// The memory that a parser may retain while it has no buffered input.
const IDLE_BYTES: usize = 8 << 10;
/// Iterations within which a connection must end.
const TURNS_MAX: usize = 100_000;

fn parse(data: &[u8], piece: usize, is_anonymous: bool) -> (Vec<Parsed>, Option<ProtocolError>) {
    // A large request would wait for a gateway to grant its memory.
    let limits =
        RequestLimits { small_words: usize::MAX, small_bytes: usize::MAX, ..Config::default().bulk.requests };
    let mut parser = Parser::default();
    let mut requests = Vec::new();
    for piece in data.chunks(piece) {
        parser.push(piece);
        while let Some(parsed) = parser.next(is_anonymous, &limits).transpose() {
            match parsed {
                Ok(request) => requests.push(request),
                Err(error) => return (requests, Some(error)),
            }
        }
        let backed = if parser.buffered() == 0 { 0 } else { 8 * data.len() };
        assert!(parser.memory() <= IDLE_BYTES + backed, "the parser holds {} bytes", parser.memory());
    }
    assert_eq!(parser.position() + parser.buffered() as u64, data.len() as u64);
    (requests, None)
}

/// Checks that the parser finds the same requests however the input is split into chunks, and that its memory use is
/// proportional to the input size.
pub fn parser(data: &[u8]) {
    for is_anonymous in [false, true] {
        let whole = parse(data, usize::MAX, is_anonymous);
        for piece in [1, 2, 7, 3 + usize::from(data.last().copied().unwrap_or(0))] {
            assert_eq!(parse(data, piece, is_anonymous), whole, "in pieces of {piece}");
        }
    }
}

/// The number of replies in some output, if it is well-formed RESP2 or RESP3.
fn count_replies(mut output: &[u8]) -> Option<usize> {
    let mut replies = 0;
    let mut nested = 0_usize;
    while !output.is_empty() {
        let end = output.iter().position(|byte| matches!(byte, b'\r' | b'\n'))?;
        let (kind, text) = str::from_utf8(&output[..end]).ok()?.split_at_checked(1)?;
        output = output[end..].strip_prefix(b"\r\n")?;
        replies += usize::from(nested == 0);
        nested = nested.saturating_sub(1);
        match (kind, text) {
            ("+" | "-", _) | ("_", "") | ("#", "t" | "f") | ("$" | "*", "-1") => {}
            (":", _) if text.parse::<i64>().is_ok() => {}
            (",", _) if text.parse::<f64>().is_ok() => {}
            ("$" | "=", _) => output = output.get(text.parse::<usize>().ok()?..)?.strip_prefix(b"\r\n")?,
            ("*" | "~", _) => nested += text.parse::<usize>().ok()?,
            ("%", _) => nested += 2 * text.parse::<usize>().ok()?,
            _ => return None,
        }
    }
    (nested == 0).then_some(replies)
}

/// Returns a new gateway and its bulk lane, whose cluster never answers, and a connection to the gateway.
fn connect(port: Port) -> ([Gateway; 2], ConnectionId) {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 7400));
    let pool = Pool::new(1);
    let mut gateways = [0, pool.bulk_lane()].map(|index| {
        let config = Config { value_limit: VALUE_LIMIT, ..Config::default() };
        let client = haystack_client::core::Config::new(vec![address]);
        Gateway::in_pool(pool.clone(), index, config, client, Instant::ZERO, Rng::from_u64(1 + index as u64))
            .expect("there is an address")
    });
    let id = gateways[0].handle_connect(port, address, address).expect("there is room");
    (gateways, id)
}

/// Runs one iteration of a gateway, and drops its datagrams.
fn run(gateway: &mut Gateway, now: Instant) {
    gateway.run(now, UNIX_MS);
    let mut datagram = Vec::new();
    while gateway.client().poll_transmit(now, &mut datagram).is_some() {}
    // No Lua runs here: treat every script as if it passed its arguments to `redis.pcall`.
    while let Some((id, batch)) = gateway.poll_scripts() {
        let outcomes = batch.run(|mut call| {
            let reply = call.scope.call(&call.arguments);
            Some(Ok(call.scope.finish(&reply, call.protocol)))
        });
        gateway.handle_scripts(now, id, Ok(outcomes));
    }
}

/// The scope of a script that has written two keys: `b` holds a number, and `c` has a time to live. The script guesses
/// that all other keys are absent.
fn scope() -> Scope {
    let ([mut gateway, _], id) = connect(Port::Standalone);
    gateway.handle_input(id, b"EVAL return 0\r\n");
    gateway.run(Instant::ZERO, UNIX_MS);
    let (_, batch) = gateway.poll_scripts().expect("a script without keys needs no read");
    let mut scope = None;
    batch.run(|call| {
        scope = Some(call.scope);
        Some(Err(haystack_resp::Limit::Internal.abort("the scope was taken")))
    });
    let mut scope = scope.expect("the batch has a script");
    for line in ["SET b 10", "SET c text PX 5000"] {
        let words: Vec<_> = line.split(' ').map(bytes::Bytes::from).collect();
        assert_eq!(scope.call(&words), Reply::Status("OK".into()));
    }
    scope
}

/// Sends `data` over one connection, and returns all of the gateway's output.
fn converse(data: &[u8]) -> Vec<u8> {
    let port = if data.len().is_multiple_of(2) { Port::Standalone } else { Port::Cluster };
    let ([mut gateway, mut lane], id) = connect(port);
    let mut now = Instant::ZERO;
    let mut pieces = data.chunks(61).chain([&[][..]]);
    let mut output = Vec::new();
    for _ in 0..TURNS_MAX {
        match pieces.next() {
            Some(piece) => gateway.handle_input(id, piece),
            None => {
                let due = earliest([gateway.poll_timeout(now), lane.poll_timeout(now)]);
                now = now.max(due.expect("an open connection waits for something"));
            }
        }
        run(&mut gateway, now);
        while let Some(handover) = gateway.poll_handover() {
            lane.handle_handover(now, handover);
        }
        run(&mut lane, now);
        while let Some(handover) = lane.poll_handover() {
            gateway.handle_handover(now, handover);
            run(&mut gateway, now);
        }
        while gateway.poll_ready().is_some() {
            output.extend_from_slice(gateway.output(id));
            gateway.handle_sent(id, gateway.output(id).len());
        }
        if gateway.is_finished(id) {
            gateway.handle_disconnect(id);
            assert!(gateway.stats().gauges().iter().all(|gauge| gauge.count == 0), "something is left");
            return output;
        }
    }
    panic!("the connection does not end");
}

/// Checks that every request gets one well-formed reply, whether it arrives on a connection or from a script.
pub fn gateway(data: &[u8]) {
    let (requests, error) = parse(data, usize::MAX, false);
    let mut scope = scope();
    let mut may_quit = false;
    for request in &requests {
        let Parsed::Request(words) = request else { continue };
        may_quit |= words[0].eq_ignore_ascii_case(b"quit")
            || words.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"kill"));
        // A blocked client whose input has ended is closed without a reply.
        let name = words[0].to_ascii_lowercase();
        may_quit |= ["bl", "br", "bz", "xread"].iter().any(|start| name.starts_with(start.as_bytes()));
        let reply = scope.call(words);
        for protocol in [Protocol::V2, Protocol::V3] {
            let mut output = Vec::new();
            reply.encode(protocol, &mut output);
            assert_eq!(count_replies(&output), Some(1), "{reply:?}");
        }
    }
    // `CLIENT REPLY` silences replies, and a change of several subscriptions has one reply for each.
    let is_irregular = |word: Vec<u8>| word == b"reply" || word.ends_with(b"subscribe");
    let has_irregular =
        |words: &[bytes::Bytes]| words.iter().take(2).map(|word| word.to_ascii_lowercase()).any(is_irregular);
    let is_exempt =
        requests.iter().any(|request| matches!(request, Parsed::Request(words) if has_irregular(words)));
    let output = converse(data);
    let expected = requests.len() + usize::from(error.is_some());
    assert!(
        is_exempt
            || count_replies(&output).is_some_and(|count| count == expected || may_quit && count < expected),
        "{expected} requests got {}",
        output.escape_ascii()
    );
}
