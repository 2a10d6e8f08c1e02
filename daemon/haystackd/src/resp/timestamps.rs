//! Reads from a socket together with the time at which the kernel received the bytes. Unlike the time of the read, that
//! does not depend on how late the reading thread runs.

use std::io::{self, IoSliceMut, Read};
use std::os::fd::{AsFd, AsRawFd as _};

use mio::net::TcpStream;
use nix::sys::socket::sockopt::ReceiveTimestampns;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt};
use nix::sys::time::TimeValLike as _;

/// Room for one control message with a `timespec`, aligned as its header must be.
#[repr(align(8))]
struct Control([u8; 32]);

/// Turns timestamps on for the sockets that a listener accepts.
pub(super) fn enable(listener: &impl AsFd) {
    // Some sandboxed kernels lack this option. Input is then ordered as it is read.
    let _ = setsockopt(listener, ReceiveTimestampns, &true);
}

/// The timestamp of a socket's latest input.
pub(super) struct Timestamp {
    pub(super) is_wanted: bool,
    pub(super) unix_nanos: Option<u64>,
}

/// A socket whose reads update a timestamp.
pub(super) struct Stamping<'a>(pub(super) &'a TcpStream, pub(super) &'a mut Timestamp);

impl Read for Stamping<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(socket, timestamp) = self;
        if !timestamp.is_wanted {
            return socket.read(buffer);
        }
        let mut control = Control([0; _]);
        let mut buffers = [IoSliceMut::new(buffer)];
        let message =
            recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control.0), MsgFlags::empty())?;
        timestamp.unix_nanos = message.cmsgs().into_iter().flatten().find_map(|control| match control {
            ControlMessageOwned::ScmTimestampns(time) => time.num_nanoseconds().try_into().ok(),
            _ => None,
        });
        Ok(message.bytes)
    }
}
