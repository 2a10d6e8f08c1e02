//! The kernel's memory for a TCP socket.

use core::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd as _, BorrowedFd};

/// The values of x86, Arm and RISC-V. Elsewhere the call fails.
const SOL_SOCKET: c_int = 1;
const SO_MEMINFO: c_int = 55;
/// Positions among the figures of that option, which sock_diag(7) describes.
const SK_MEMINFO_RMEM_ALLOC: usize = 0;
const SK_MEMINFO_WMEM_QUEUED: usize = 5;

// SAFETY: The signature is that of getsockopt(2).
unsafe extern "C" {
    fn getsockopt(socket: c_int, level: c_int, name: c_int, value: *mut c_void, len: *mut u32) -> c_int;
}

/// Bytes that the kernel has allocated for a socket's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketMemory {
    /// For output that the peer has not acknowledged.
    pub sending: usize,
    /// For input that has not been read.
    pub receiving: usize,
}

/// Measures a socket. Both figures are 0 if the kernel does not tell.
pub fn socket_memory(socket: BorrowedFd<'_>) -> SocketMemory {
    let mut figures = [0_u32; SK_MEMINFO_WMEM_QUEUED + 1];
    let mut len = size_of_val(&figures) as u32;
    // SAFETY: The descriptor is open, and the kernel writes at most `len` bytes to the array.
    unsafe {
        getsockopt(socket.as_raw_fd(), SOL_SOCKET, SO_MEMINFO, figures.as_mut_ptr().cast(), &raw mut len)
    };
    SocketMemory {
        sending: figures[SK_MEMINFO_WMEM_QUEUED] as usize,
        receiving: figures[SK_MEMINFO_RMEM_ALLOC] as usize,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn data_that_is_not_read_counts_at_both_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (receiver, _) = listener.accept().unwrap();
        assert_eq!(socket_memory(sender.as_fd()), SocketMemory::default());
        sender.set_nonblocking(true).unwrap();
        let written: usize = std::iter::from_fn(|| sender.write(&[0; 65_536]).ok()).sum();
        receiver.peek(&mut [0]).unwrap();
        let sending = socket_memory(sender.as_fd()).sending;
        let receiving = socket_memory(receiver.as_fd()).receiving;
        assert!(receiving > 0 && sending + receiving >= written, "{sending} + {receiving} < {written}");
    }
}
