//! A Sentinel client that increments a counter. Like most libraries, it asks for the primary only after an error.

use std::net::Ipv4Addr;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redis::{Client, Connection, RedisResult, cmd};

pub(crate) const PASSWORD: &str = "netem";
pub(crate) const PORT: u16 = 26379;
const TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);

/// What the client has seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) answered: u64,
    /// The increments whose outcome is unknown.
    unknown: u64,
    latest: u64,
    /// The first reply that no linearizable counter could give.
    pub(crate) violation: Option<String>,
}

pub(crate) struct Counter {
    tally: Arc<Mutex<Tally>>,
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

fn connect(url: &str) -> RedisResult<Connection> {
    let connection = Client::open(url)?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// The primary's address according to the first Sentinel that answers.
pub(crate) fn primary(sentinels: &[Ipv4Addr]) -> Option<(String, u16)> {
    sentinels.iter().find_map(|ip| {
        let mut sentinel = connect(&format!("redis://{ip}:{PORT}")).ok()?;
        cmd("SENTINEL").arg(&["GET-MASTER-ADDR-BY-NAME", "mymaster"]).query(&mut sentinel).ok()
    })
}

/// Writes a key with a date through one daemon, and returns the seconds that it has to live.
pub(crate) fn seconds_until(ip: Ipv4Addr, unix_s: u64) -> RedisResult<i64> {
    let redis = &mut connect(&format!("redis://:{PASSWORD}@{ip}"))?;
    cmd("SET").arg(&["dated", "1", "EXAT"]).arg(unix_s).exec(redis)?;
    cmd("TTL").arg("dated").query(redis)
}

impl Tally {
    fn note(&mut self, count: u64) {
        self.answered += 1;
        if count <= self.latest || count > self.answered + self.unknown {
            let problem = format!("INCR returned {count} after {self:?}");
            self.violation.get_or_insert(problem);
        }
        self.latest = count;
    }
}

impl Counter {
    pub(crate) fn start(sentinels: Vec<Ipv4Addr>) -> Self {
        let tally = Arc::<Mutex<Tally>>::default();
        let shared = Arc::clone(&tally);
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            let open = || {
                primary(&sentinels)
                    .and_then(|(host, port)| connect(&format!("redis://:{PASSWORD}@{host}:{port}")).ok())
            };
            let mut kept = None;
            while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let Some(mut connection) = kept.take().or_else(open) else { continue };
                match cmd("INCR").arg("counter").query(&mut connection) {
                    Ok(count) => {
                        shared.lock().unwrap().note(count);
                        kept = Some(connection);
                    }
                    Err(_) => shared.lock().unwrap().unknown += 1,
                }
            }
        });
        Self { tally, stop, thread }
    }

    pub(crate) fn answered(&self) -> u64 {
        self.tally.lock().unwrap().answered
    }

    pub(crate) fn stop(self) -> Tally {
        drop(self.stop);
        self.thread.join().unwrap();
        self.tally.lock().unwrap().clone()
    }
}
