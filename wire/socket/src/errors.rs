//! What socket errors mean, and what to do about them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use haystack_wire::link::base_mtu;
use rustix::io::Errno;

/// Calls `bind` with `addr`. On a kernel without IPv6, `[::]` (all addresses) falls back to `0.0.0.0`.
///
/// # Errors
/// Those of `bind`.
pub fn bind_with_fallback<T>(addr: SocketAddr, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match bind(addr) {
        Err(error) if addr.is_ipv6() && is_family_unsupported(&error) => {
            if addr.ip().is_unspecified() {
                bind((Ipv4Addr::UNSPECIFIED, addr.port()).into())
            } else {
                Err(io::Error::new(io::ErrorKind::Unsupported, "this host has no IPv6; use an IPv4 address"))
            }
        }
        other => other,
    }
}

/// Whether the kernel lacks the address family, or a sandbox hides it.
pub fn is_family_unsupported(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT))
}

/// Whether a datagram of `len` bytes failed in the normal course of path MTU discovery.
pub fn is_mtu_probe_failure(error: &io::Error, len: usize, to: SocketAddr) -> bool {
    Errno::from_io_error(error) == Some(Errno::MSGSIZE) && len > base_mtu(to)
}

/// Whether a send failed because the datagram exceeds the loopback interface's MTU. This can happen if the MTU was
/// lowered, since the links assume the default of 65,536 bytes.
pub(crate) fn exceeds_loopback_mtu(error: &io::Error, to: SocketAddr) -> bool {
    Errno::from_io_error(error) == Some(Errno::MSGSIZE) && to.ip().to_canonical().is_loopback()
}

/// Whether a send may have failed because its source address is not local.
pub(crate) fn may_be_bad_source(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::INVAL | Errno::NETUNREACH | Errno::ADDRNOTAVAIL))
}

/// What an operator should check after a failed send.
pub fn send_error_hint(error: &io::Error) -> &'static str {
    match Errno::from_io_error(error) {
        Some(Errno::PERM) => "check that this host's firewall allows outgoing UDP to that address",
        Some(Errno::AFNOSUPPORT) => "that IP version is not available here; use an address of the other one",
        Some(Errno::MSGSIZE) => "raise the interface's MTU to at least 1280",
        Some(Errno::MFILE | Errno::NFILE) => "raise the limit on open files",
        Some(Errno::AGAIN | Errno::NOBUFS | Errno::NOMEM) => "check free memory and net.core.wmem_max",
        _ => "check this host's addresses and routes with `ip route get`",
    }
}
