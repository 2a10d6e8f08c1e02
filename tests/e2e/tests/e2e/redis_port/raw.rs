//! The test client of `haystack_kit`, on a TCP connection.

use std::net::{SocketAddr, TcpStream};

use haystack_e2e::poll;
use haystack_e2e::process::TIMEOUT;
pub(crate) use haystack_kit::redis::{
    Frame, ask, check, each, encode, escaped, fill, load, read, run, scan, send,
};

pub(crate) type Raw = haystack_kit::redis::Raw<TcpStream>;

/// Connects to a Redis port, once it accepts clients.
pub(crate) fn open(addr: SocketAddr) -> Raw {
    let stream = poll("a Redis port", || TcpStream::connect(addr).ok());
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    Raw::new(stream)
}
