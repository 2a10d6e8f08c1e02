//! Receives datagrams in batches.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;

use quinn_udp::{RecvMeta, UdpSocketState};

use crate::socket::{CALL, FEW, FULL, Socket, kernel};

/// The maximum datagram size in bytes. Longer datagrams are truncated; the links never send any.
const LONGEST: usize = 16 * 1024;
/// The maximum size of a GRO batch in bytes.
const GRO_BYTES_MAX: usize = 64 * 1024;
/// Padding between buffer slots, so that they do not map to the same cache sets.
const GAP: usize = 192;

/// Buffers received datagrams. It must be its socket's only reader.
#[derive(Debug)]
pub struct Intake {
    /// `None` if batched receives are unsupported.
    kernel: Option<UdpSocketState>,
    /// Grows to the largest read so far, so it stays small in an idle daemon.
    buffer: Vec<u8>,
    meta: [RecvMeta; CALL],
    /// Whether GRO is on. It needs larger slots, so it is requested only after the first full-size datagram.
    batches: Option<bool>,
    /// The slot of the next datagram, and the bytes already consumed from it.
    next: usize,
    taken: usize,
    count: usize,
    readable: bool,
}

impl Default for Intake {
    fn default() -> Self {
        // Start as readable, since datagrams may have arrived before registration.
        Self {
            kernel: kernel(),
            buffer: Vec::new(),
            meta: [RecvMeta::default(); CALL],
            batches: None,
            next: 0,
            taken: 0,
            count: 0,
            readable: true,
        }
    }
}

impl Intake {
    /// Records that the socket may have datagrams to read.
    pub fn set_readable(&mut self) {
        self.readable = true;
    }

    /// The memory used by the receive buffer, in bytes.
    pub const fn memory(&self) -> usize {
        self.buffer.capacity()
    }

    /// Whether a datagram may be waiting in the buffer or the socket.
    pub const fn is_waiting(&self) -> bool {
        self.readable || self.next < self.count
    }

    /// Returns the next buffered datagram and its source address.
    pub fn take(&mut self) -> Option<(&mut [u8], SocketAddr)> {
        let at = self.next;
        if at == self.count {
            return None;
        }
        let RecvMeta { len, stride, addr, .. } = self.meta[at];
        let start = at * (self.place() + GAP) + self.taken;
        let bytes = stride.min(len - self.taken);
        self.taken += bytes;
        if self.taken == len {
            self.next = at + 1;
            self.taken = 0;
        }
        Some((&mut self.buffer[start..][..bytes.min(LONGEST)], addr))
    }

    /// The size of a buffer slot in bytes.
    fn place(&self) -> usize {
        if self.batches == Some(true) { GRO_BYTES_MAX } else { LONGEST }
    }

    /// Reads a batch if the buffer is empty and the socket may be readable. Returns the number received.
    ///
    /// # Errors
    /// If the read fails or reports an ICMP error for an earlier datagram. The caller may retry.
    pub fn fill(&mut self, socket: &Socket) -> io::Result<usize> {
        if self.next < self.count || !self.readable {
            return Ok(0);
        }
        let most = match self.kernel {
            None => 1,
            Some(_) if self.count < FEW => FEW,
            Some(_) => CALL,
        };
        if self.batches.is_none() && self.meta[..self.count].iter().any(|meta| meta.len > FULL) {
            self.batches = Some(self.kernel.is_some() && socket.enable_gro());
        }
        self.next = 0;
        self.count = 0;
        let bytes = self.place();
        if self.buffer.len() < most * (bytes + GAP) {
            self.buffer = vec![0; most * (bytes + GAP)];
        }
        let received = match &self.kernel {
            Some(kernel) => {
                let mut places = self.buffer.chunks_exact_mut(bytes + GAP);
                let slice = |_| IoSliceMut::new(places.next().map_or(&mut [], |place| &mut place[..bytes]));
                // Most calls need few buffers, so only those are prepared.
                if most == FEW {
                    socket.recv_several(kernel, &mut std::array::from_fn::<_, FEW, _>(slice), &mut self.meta)
                } else {
                    socket.recv_several(kernel, &mut std::array::from_fn::<_, CALL, _>(slice), &mut self.meta)
                }
            }
            None => socket.recv(&mut self.buffer[..LONGEST]).map(|(len, addr)| {
                self.meta[0].len = len;
                self.meta[0].stride = len;
                self.meta[0].addr = addr;
                1
            }),
        };
        match received {
            Ok(count) => {
                self.count = count;
                // A partial batch means that the socket is drained, so wait for the next readiness event instead of
                // reading again.
                self.readable = count == most;
                let datagrams =
                    |meta: &RecvMeta| if meta.stride < meta.len { meta.len.div_ceil(meta.stride) } else { 1 };
                Ok(self.meta[..count].iter().map(datagrams).sum())
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.readable = false;
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_are_received_once_in_order_and_intact() {
        for kernel in [true, false] {
            let (from, to) =
                [(); 2].map(|()| Socket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()).into();
            let addr = to.local_addr().unwrap();
            let mut intake = Intake::default();
            if !kernel {
                intake.kernel = None;
            }
            assert!(intake.is_waiting(), "what came before is looked for");
            for round in [1, CALL - 1, CALL, 3 * CALL + 1] {
                intake.set_readable();
                let datagrams: Vec<_> =
                    (0..round).map(|n| vec![n as u8; if n % 7 == 6 { LONGEST } else { n }]).collect();
                datagrams.iter().for_each(|datagram| from.send(datagram, addr).unwrap());
                for datagram in &datagrams {
                    intake.fill(&to).unwrap();
                    let (bytes, sender) = intake.take().unwrap();
                    assert_eq!((&*bytes, sender), (&datagram[..], from.local_addr().unwrap()));
                }
                assert!(intake.fill(&to).unwrap() == 0 && intake.take().is_none() && !intake.is_waiting());
            }
        }
    }

    #[test]
    fn batches_are_split_into_datagrams_with_and_without_gro() {
        let (from, to) =
            [(); 2].map(|()| Socket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()).into();
        let mut intake = Intake::default();
        let mut outflow = crate::Outflow::default();
        let mut longest = 0;
        for (full, count) in [(1400, 20), (1400, 50), (16_371, 5), (1201, 1)] {
            let lens = std::iter::repeat_n(full, count).chain([77, 3]);
            let datagrams: Vec<_> = lens.zip(0..).map(|(len, n)| vec![n; len]).collect();
            let mut left = datagrams.iter();
            outflow.send(&from, usize::MAX, |out| {
                out.extend_from_slice(left.next()?);
                to.local_addr().ok()
            });
            intake.set_readable();
            let mut counted = 0;
            let mut taken = Vec::new();
            while intake.is_waiting() {
                counted += intake.fill(&to).unwrap();
                longest = longest.max(intake.meta[0].len);
                taken.extend(intake.take().map(|(bytes, _)| bytes.to_vec()));
            }
            assert_eq!(counted, datagrams.len());
            assert!(taken == datagrams, "{count} of {full} bytes");
        }
        assert_eq!(intake.batches, Some(longest > LONGEST), "they came as one if the kernel can do that");
    }
}
