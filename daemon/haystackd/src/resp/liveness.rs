//! Ends the connections of queue workers whose hosts have vanished, and keeps the probing of all connections current.
//!
//! Connections that hold unacknowledged deliveries get frequent keepalives and a `TCP_USER_TIMEOUT`. So do those that
//! wait in a pop, or a returned element would visit each connection of a dead host in turn.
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
use socket2::SockRef;

use super::buffers::UNSENT_BYTES_MAX;
use super::probing::{Probing, SILENCE_MAX, Watch};

/// How often the connections are examined. Pops themselves thus cost no system call.
const CHECK_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Liveness {
    pub(super) check_at: Instant,
}

impl Liveness {
    /// Updates the probing of all sockets, each with whether it is a worker's. Returns the connections to close.
    pub(super) fn check<'a>(
        &mut self,
        now: Instant,
        keepalive_s: u32,
        sockets: impl Iterator<Item = (ConnectionId, &'a TcpStream, &'a mut Probing, bool)>,
    ) -> Vec<ConnectionId> {
        self.check_at = now + CHECK_PERIOD;
        let mut windows = None;
        let mut vanished = Vec::new();
        for (id, socket, probing, is_worker) in sockets {
            let watch = is_worker.then(|| {
                let stat =
                    has_unsent(socket).unwrap_or(true).then(|| rustix::fs::fstat(socket).ok()).flatten();
                match (
                    stat.and_then(|stat| windows.get_or_insert_with(full_windows).get(&stat.st_ino).copied()),
                    probing.watch,
                ) {
                    (None, _) => Watch::ByKernel,
                    (Some(1..), Some(old @ Watch::WindowFull { .. })) => old,
                    (Some(_), _) => Watch::WindowFull { answered: now },
                }
            });
            if matches!(watch, Some(Watch::WindowFull { answered }) if answered + SILENCE_MAX <= now) {
                vanished.push(id);
            }
            probing.change(socket, Probing { keepalive_s, watch });
        }
        vanished
    }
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
