//! Loopback ports for daemons that a test is about to start, or to restart.
//!
//! A free port found by binding port 0 may be taken by a parallel test before the daemon binds it. This module instead
//! hands out ports below Linux's ephemeral range (`ip_local_port_range`), and each test process locks its ports until
//! it exits. `tests/clients/daemons.py` takes the same locks.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

const PORTS: Range<u16> = 20_000..32_768;
/// Ports per lock: enough for the largest `haystackd dev`.
const BLOCK: u16 = 16;

/// Reserves 16 consecutive ports, for both TCP and UDP, and returns the first.
///
/// # Panics
/// If none are left.
pub fn reserve() -> u16 {
    let used = in_use();
    let mut free =
        PORTS.step_by(BLOCK.into()).filter(|first| used.range(*first..first + BLOCK).next().is_none());
    free.find(|first| lock(*first)).expect("all test ports are in use")
}

/// A loopback address with a reserved port.
pub fn address() -> String {
    // Hand out the ports of a block one by one. Blocks are never released, so one per address would exhaust the range.
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap();
    if Range::is_empty(&unused) {
        let first = reserve();
        *unused = first..first + BLOCK;
    }
    format!("127.0.0.1:{}", unused.next().unwrap())
}

/// Locks a block of ports by binding an abstract socket name. Like a port, the name is scoped to the network namespace
/// and is released when its process exits (unix(7)).
fn lock(first: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("haystack-test-ports-{first}")).unwrap();
    match UnixDatagram::bind_addr(&name).map(std::mem::forget) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => false,
        result => result.map(|()| true).expect("cannot lock test ports"),
    }
}

/// Reads the local ports of all sockets from `/proc/net`. Probing with `bind` is unsafe, because a child spawned at
/// that moment could inherit the probe socket and keep the port busy.
fn in_use() -> BTreeSet<u16> {
    let read = |table| fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
    let port = |line: &str| u16::from_str_radix(line.split_whitespace().nth(1)?.rsplit_once(':')?.1, 16).ok();
    ["tcp", "tcp6", "udp", "udp6"].map(read).iter().flat_map(|table| table.lines()).filter_map(port).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::thread;

    use super::*;

    #[test]
    fn parallel_tests_get_different_ports() {
        let threads = [(); 8].map(|()| thread::spawn(|| [(); 8].map(|()| reserve())));
        let firsts: BTreeSet<u16> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        assert_eq!(firsts.len(), 64);
    }

    #[test]
    fn in_use_lists_bound_tcp_and_udp_ports() {
        let first = reserve();
        let _tcp = TcpListener::bind(("127.0.0.1", first)).unwrap();
        let _udp = UdpSocket::bind(("127.0.0.1", first + 1)).unwrap();
        // The kernel's socket tables can skip a row while other sockets close.
        let is_listed = || in_use().range(first..first + BLOCK).copied().eq([first, first + 1]);
        crate::poll("both sockets to be listed", || is_listed().then_some(()));
    }
}
