//! The clients that need much memory: commands at and beyond the limits, and clients that are slow to send or read.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::time::Duration;

use haystack_e2e::requests::{Client, Request, Tally};
use haystack_wire::rng::Rng;

use super::{Run, pause};

const VALUE_BYTES: usize = 16 << 20;
/// A value that the ordinary lane serves, and the number of clients that stop receiving it at a time.
const PAGE_BYTES: usize = 1_000_000;
const DEAF_CLIENTS: usize = 100;
const PERIOD: Duration = Duration::from_millis(500);
/// A slow client transfers this much at a time, which makes 1 MB/s.
const SLOW_BYTES: usize = 100_000;
const SLOW_PERIOD: Duration = Duration::from_millis(100);
/// The names of the fields of a stream's entry alternate with their values.
const ENTRY_WORDS: usize = 40;

/// Stores a value of the greatest length, and a list and a stream that each take about a tenth of the limit.
pub(super) fn load(addr: SocketAddr, limit: u64) {
    let append = "for\ti=1,1000\tdo\tredis.call('XADD',KEYS[1],'*',unpack(ARGV))end";
    let entries = Request::new(&format!("EVAL {append} 1 stream")).with(ENTRY_WORDS, 4);
    let elements = Request::new("RPUSH list").with(100, 10_000);
    let mut client = Client::new(addr.port());
    client.call(&Request::new("SET value").with(1, VALUE_BYTES));
    client.call(&Request::new("SET page").with(1, PAGE_BYTES));
    (0..limit / 10 / 1_000_000).for_each(|_| client.call(&elements));
    (0..limit / 10 / 250_000).for_each(|_| client.call(&entries));
    client.tally.report("loading");
    assert_eq!(client.tally.failed(), 0);
}

/// Large commands, with their outcomes. Each may be refused.
pub(super) struct Commands(Vec<(&'static str, Request, Mutex<Tally>)>);

impl Commands {
    pub(super) fn new(limit: u64) -> Self {
        let values = |count| Request::new(&format!("MGET{}", " value".repeat(count)));
        let script = |source: &str| Request::new(&format!("EVAL {} 1 stream", source.replace(' ', "\t")));
        // These fill about half of the room that the store has left.
        let members = limit as usize / 20 / 50;
        let requests = [
            ("GET of 16 MiB", Request::new("GET value")),
            ("SET of 16 MiB", Request::new("SET value").with(1, VALUE_BYTES)),
            ("SET of 17 MiB", Request::new("SET value").with(1, VALUE_BYTES + (1 << 20))),
            ("MGET of 32 MiB", values(2)),
            ("MGET of 256 MiB", values(16)),
            ("MGET of 512 MiB", values(32)),
            ("SADD of a twentieth of the limit", Request::new("SADD scratch").with(members, 8)),
            ("SADD of 1,000,000", Request::new("SADD scratch").with(1_000_000, 8)),
            ("SADD of 128 MiB", Request::new("SADD scratch").with(8, VALUE_BYTES)),
            ("SADD of 160 MiB", Request::new("SADD scratch").with(10, VALUE_BYTES)),
            ("DEL of 2,100,000", Request::new("DEL").with(2_100_000, 8)),
            ("LRANGE", Request::new("LRANGE list 0 -1")),
            ("XRANGE", Request::new("XRANGE stream - +")),
            ("KEYS", Request::new("KEYS *")),
            ("XRANGE in a script", script("return redis.call('XRANGE',KEYS[1],'-','+')")),
            ("a script that grows", script("local t={} for i=1,1e9 do t[i]=('x'):rep(1e5)..i end")),
            (
                "a script's long reply",
                script("local t,s={},('x'):rep(1e6) for i=1,300 do t[i]=s end return t"),
            ),
        ];
        Self(requests.into_iter().map(|(name, request)| (name, request, Mutex::default())).collect())
    }

    /// Sends all commands in random order and to random daemons, until the run is over.
    pub(super) fn send(&self, run: &Run, rng: &mut Rng) {
        let mut order: Vec<_> = self.0.iter().collect();
        while run.goes_on() {
            rng.shuffle(&mut order);
            for (_, request, tally) in order.iter().take_while(|_| run.goes_on()) {
                let mut client = Client::new(some_daemon(run, rng).port());
                client.call(request);
                tally.lock().unwrap().add(std::mem::take(&mut client.tally));
                client.call(&Request::new("DEL scratch"));
                pause(PERIOD);
            }
        }
    }

    pub(super) fn report(&self) {
        self.0.iter().for_each(|(name, _, tally)| tally.lock().unwrap().report(name));
    }
}

fn some_daemon(run: &Run, rng: &mut Rng) -> SocketAddr {
    let up: Vec<_> = run.hosts.iter().filter(|host| *host.is_up.read().unwrap()).collect();
    up[rng.below(up.len() as u64) as usize].addr
}

/// Until the run is over, reads a long reply slowly or not at all, or sends only a part of a long request.
pub(super) fn dawdle(run: &Run, rng: &mut Rng) {
    let reads = ["LRANGE list 0 -1", "XRANGE stream - +", "MGET value value"].map(Request::new);
    let write = Request::new("SET value").with(1, VALUE_BYTES);
    let mut buffer = vec![0; SLOW_BYTES];
    while run.goes_on() {
        // The daemon may close the connection, or be stopped, at any time.
        let Ok(mut stream) = TcpStream::connect(some_daemon(run, rng)) else { continue };
        stream.set_read_timeout(Some(SLOW_PERIOD)).unwrap();
        stream.set_write_timeout(Some(SLOW_PERIOD)).unwrap();
        let request = reads.get(rng.below(4) as usize);
        let _ = stream.write_all(request.map_or(&write.encoded()[..VALUE_BYTES / 2], Request::encoded));
        let is_stuck = rng.chance(0.3);
        for _ in (0..100).take_while(|_| run.goes_on()) {
            if !is_stuck {
                let _ = stream.read(&mut buffer);
            }
            pause(SLOW_PERIOD);
        }
    }
}

/// Until the run is over, keeps many clients of one daemon after another that ask for long values, and receive none.
pub(super) fn stop_receiving(run: &Run, rng: &mut Rng) {
    let requests = Request::new("GET page").encoded().repeat(3);
    while run.goes_on() {
        let addr = some_daemon(run, rng);
        let mut clients = Vec::new();
        for _ in (0..DEAF_CLIENTS).take_while(|_| run.goes_on()) {
            clients.extend(TcpStream::connect(addr).and_then(|mut it| it.write_all(&requests).map(|()| it)));
            pause(SLOW_PERIOD);
        }
    }
}
