//! Ends the connections of queue workers whose hosts have vanished.
//!
//! Connections that hold claims get frequent keepalives and a `TCP_USER_TIMEOUT`. So do those that wait in a pop, or a
//! returned element would visit each connection of a dead host in turn.
//!
//! Only the worker's kernel has to answer, so a worker may take any time to read or to finish its job.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::time::Duration;

use haystack_resp::ConnectionId;
use haystack_wire::Instant;
use mio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, TcpKeepalive};

use super::buffers::UNSENT_BYTES_MAX;

/// How often the connections are examined. Pops themselves thus cost no system call.
const CHECK_PERIOD: Duration = Duration::from_secs(3);
/// How long a worker's host may stay silent. A returned job can go to another connection of the same host just before
/// that one ends, so the job is hidden for up to twice this time.
const SILENCE_MAX: Duration = Duration::from_secs(24);
/// The idle time before a worker's first keepalive probe, and the pause between probes.
const WORKER_PROBES: [Duration; 2] = [Duration::from_secs(9), Duration::from_secs(3)];
/// The same for other clients.
const ORDINARY_PROBES: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(75)];

fn keepalive([idle, pause]: [Duration; 2]) -> TcpKeepalive {
    TcpKeepalive::new().with_time(idle).with_interval(pause)
}

pub(super) fn ordinary_keepalive() -> TcpKeepalive {
    keepalive(ORDINARY_PROBES)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Watch {
    /// The kernel ends the connection after [`SILENCE_MAX`].
    ByKernel,
    /// The worker's receive window is full. `TCP_USER_TIMEOUT` would end the connection even if the host answers every
    /// probe (tcp(7)), so it is off.
    WindowFull { answered: Instant },
}

#[derive(Default)]
pub(super) struct Liveness {
    workers: BTreeMap<ConnectionId, Watch>,
    pub(super) check_at: Instant,
}

impl Liveness {
    /// Examines all sockets, each with whether it is a worker's. Returns the connections to close.
    pub(super) fn check<'a>(
        &mut self,
        now: Instant,
        sockets: impl Iterator<Item = (ConnectionId, &'a TcpStream, bool)>,
    ) -> Vec<ConnectionId> {
        self.check_at = now + CHECK_PERIOD;
        let before = std::mem::take(&mut self.workers);
        let mut windows = None;
        let mut vanished = Vec::new();
        for (id, socket, is_worker) in sockets {
            let old = before.get(&id).copied();
            let new = is_worker.then(|| {
                let stat =
                    has_unsent(socket).unwrap_or(true).then(|| rustix::fs::fstat(socket).ok()).flatten();
                match (
                    stat.and_then(|stat| windows.get_or_insert_with(full_windows).get(&stat.st_ino).copied()),
                    old,
                ) {
                    (None, _) => Watch::ByKernel,
                    (Some(1..), Some(old @ Watch::WindowFull { .. })) => old,
                    (Some(_), _) => Watch::WindowFull { answered: now },
                }
            });
            if matches!(new, Some(Watch::WindowFull { answered }) if answered + SILENCE_MAX <= now) {
                vanished.push(id);
            }
            // After an error, the next check tries again.
            let applied = if new == old || configure(socket, new).is_ok() { new } else { old };
            self.workers.extend(applied.map(|watch| (id, watch)));
        }
        vanished
    }
}

fn configure(socket: &TcpStream, watch: Option<Watch>) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_user_timeout((watch == Some(Watch::ByKernel)).then_some(SILENCE_MAX))?;
    socket.set_tcp_keepalive(&keepalive(if watch.is_some() { WORKER_PROBES } else { ORDINARY_PROBES }))
}

/// Whether the kernel holds output that it has never transmitted. This nearly always avoids reading the table of sockets.
fn has_unsent(socket: &TcpStream) -> io::Result<bool> {
    SockRef::from(socket).set_tcp_notsent_lowat(1)?;
    let ready = poll(&mut [PollFd::new(socket, PollFlags::OUT)], Some(&Timespec::default()));
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(ready? == 0)
}

/// The inodes of the sockets that are probing a full window, each with its number of unanswered probes.
fn full_windows() -> BTreeMap<u64, u32> {
    // The service's `ProcSubset=pid` hides `/proc/net`, but not these files.
    let tables =
        ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    let parse = |line: String| {
        // The columns from the sixth on are the timer, the retransmissions, the user, the probes and the inode.
        let mut columns = line.split_ascii_whitespace();
        columns.nth(5).filter(|timer| timer.starts_with("04:"))?;
        let probes = columns.nth(2)?.parse().ok()?;
        Some((columns.next()?.parse().ok()?, probes))
    };
    tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)).filter_map(parse).collect()
}
