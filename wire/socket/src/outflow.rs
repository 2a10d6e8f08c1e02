//! Sends datagrams in as few system calls as possible. The fixed overhead of a system call is about a third of the cost
//! of sending a datagram.

use std::io;
use std::net::{IpAddr, SocketAddr};

use haystack_wire::link::base_mtu;
use quinn_udp::UdpSocketState;

use crate::errors::{exceeds_loopback_mtu, is_mtu_probe_failure, may_be_bad_source};
use crate::pktinfo::send_from;
use crate::socket::{CALL, FEW, FULL, Socket, kernel};

/// The maximum size of a GSO batch: a UDP payload that fits both IPv4 and IPv6.
const BYTES_MAX: usize = 65_487;

/// Datagrams to one address, sent with `UDP_SEGMENT` (udp(7)). All have the same length, except that the last may be
/// shorter. A shorter datagram is not appended to a lone datagram above the base MTU, since that may be an MTU probe
/// and make the kernel refuse the whole batch.
#[derive(Clone, Copy, Debug)]
struct Batch {
    to: SocketAddr,
    /// Bytes of each datagram but the last.
    segment: usize,
    /// The batch's range in the send buffer.
    start: usize,
    end: usize,
}

impl Batch {
    const fn is_single(&self) -> bool {
        self.end - self.start <= self.segment
    }
}

/// Buffers outgoing datagrams and sends them in batches.
#[derive(Debug)]
pub struct Outflow {
    /// `None` if GSO is unsupported.
    offload: Option<UdpSocketState>,
    /// The pending datagrams, concatenated.
    bytes: Vec<u8>,
    batches: Vec<Batch>,
    /// The number of batches already sent.
    gone: usize,
}

/// The result of sending.
#[derive(Debug, Default)]
pub struct Departure {
    /// The number of datagrams that the kernel accepted.
    pub sent: u64,
    /// The number of datagrams that the kernel refused.
    pub refused: u64,
    /// The destination and error of the last refused datagram, ignoring path MTU probes.
    pub error: Option<(SocketAddr, io::Error)>,
}

impl Default for Outflow {
    fn default() -> Self {
        let batches = Vec::with_capacity(CALL);
        Self { offload: offload(), bytes: Vec::new(), batches, gone: 0 }
    }
}

impl Outflow {
    /// The memory used by the send buffer, in bytes.
    pub const fn memory(&self) -> usize {
        self.bytes.capacity()
    }

    /// Sends up to `most` datagrams. Each call of `write` appends one datagram to the buffer and returns its
    /// destination, or returns `None` if there are no more.
    pub fn send(
        &mut self,
        socket: &Socket,
        most: usize,
        mut write: impl FnMut(&mut Vec<u8>) -> Option<SocketAddr>,
    ) -> Departure {
        let mut total = Departure::default();
        for _ in 0..most {
            let start = self.bytes.len();
            let Some(to) = write(&mut self.bytes) else { break };
            self.enqueue(to, start);
            if self.is_full() {
                self.depart(socket, &mut total);
            }
        }
        self.depart(socket, &mut total);
        total
    }

    /// Adds the datagram at `start` to the last batch if possible, or starts a new batch.
    fn enqueue(&mut self, to: SocketAddr, start: usize) {
        let end = self.bytes.len();
        let len = end - start;
        let most = self.offload.as_ref().map_or(1, UdpSocketState::max_gso_segments);
        if let Some(last) = self.batches.last_mut() {
            let before = last.end - last.start;
            let open = last.segment >= FULL
                && before.is_multiple_of(last.segment)
                && before + last.segment <= BYTES_MAX.min(last.segment * most);
            let may_end = || !last.is_single() || last.segment <= base_mtu(to);
            if open && to == last.to && (len == last.segment || len < last.segment && may_end()) {
                last.end = end;
                return;
            }
        }
        self.batches.push(Batch { to, segment: len, start, end });
    }

    /// Whether the buffer must be flushed. It has room for two full batches, because a leader sends the same entries to
    /// two followers, and flushing in the middle of the second batch would cost an extra pass through the kernel.
    fn is_full(&self) -> bool {
        self.batches.last().is_some_and(|last| {
            let next_end = last.end + last.segment;
            self.batches.len() >= CALL && last.segment < FULL
                || next_end - last.start > BYTES_MAX
                || next_end > 2 * BYTES_MAX
        })
    }

    /// Sends all that is buffered.
    fn depart(&mut self, socket: &Socket, total: &mut Departure) {
        while let Some(&first) = self.batches.get(self.gone) {
            let source = socket.source_for(first.to);
            // On success, `result` holds the number of batches and the number of datagrams sent.
            let result = if first.is_single() {
                let sent = match self.send_singles(socket, source) {
                    Err(error) if exceeds_loopback_mtu(&error, first.to) => {
                        self.send_fragmented(socket, source)
                    }
                    sent => sent,
                };
                sent.map(|count| (count, count))
            } else if let Some(offload) = &self.offload {
                let together = &self.bytes[first.start..first.end];
                let sent = socket.send_together(offload, together, first.segment, source, first.to);
                sent.map(|()| (1, together.len().div_ceil(first.segment)))
            } else {
                Err(io::ErrorKind::Unsupported.into())
            };
            match result {
                Ok((batches, datagrams)) => {
                    self.gone += batches;
                    total.sent += datagrams as u64;
                }
                Err(error) if first.is_single() => {
                    self.gone += 1;
                    let datagram = &self.bytes[first.start..first.end];
                    // Retry with a source address chosen by the kernel. The requested source may be a NAT's public
                    // address, or no longer assigned to this host.
                    if source.is_some()
                        && may_be_bad_source(&error)
                        && socket.send(datagram, first.to).is_ok()
                    {
                        socket.set_source(first.to, None);
                        total.sent += 1;
                    } else {
                        total.refused += 1;
                        if !is_mtu_probe_failure(&error, datagram.len(), first.to) {
                            total.error = Some((first.to, error));
                        }
                    }
                    // quinn-udp disables GSO when a batch fails. If a single datagram fails too, the fault is in the
                    // path rather than in GSO support, so enable GSO again.
                    if self.offload.as_ref().is_some_and(|state| state.max_gso_segments() == 1) {
                        self.offload = offload();
                    }
                }
                // Either the device lacks GSO or the datagrams exceed the path MTU. Retry them individually.
                Err(_) => self.split_batch(),
            }
        }
        self.bytes.clear();
        self.batches.clear();
        self.gone = 0;
    }

    /// Sends the next single datagrams that share `source` in one call. Returns how many the kernel took.
    fn send_singles(&self, socket: &Socket, source: Option<IpAddr>) -> io::Result<usize> {
        let rest = &self.batches[self.gone..];
        let singles =
            rest.iter().take_while(|batch| batch.is_single() && socket.source_for(batch.to) == source);
        let singles = singles.map(|batch| (&self.bytes[batch.start..batch.end], batch.to));
        match source {
            Some(source) => socket.with_sender(|sender| send_from(sender, source, singles.clone())),
            None if rest.len() > FEW => socket.send_each::<CALL>(singles),
            None => socket.send_each::<FEW>(singles),
        }
    }

    /// Sends the next single datagram over a loopback interface whose MTU is too small for it.
    #[cold]
    fn send_fragmented(&self, socket: &Socket, source: Option<IpAddr>) -> io::Result<usize> {
        let Batch { to, start, end, .. } = self.batches[self.gone];
        let datagram = &self.bytes[start..end];
        let Some(source) = source else { return socket.send(datagram, to).map(|()| 1) };
        socket.with_fragmentation(|sender| send_from(sender, source, std::iter::once((datagram, to))))
    }

    /// Splits the first unsent batch into single datagrams.
    fn split_batch(&mut self) {
        let Batch { to, segment, start, end } = self.batches[self.gone];
        let singles = (start..end).step_by(segment);
        let singles = singles.map(|start| Batch { to, segment, start, end: end.min(start + segment) });
        self.batches.splice(self.gone..=self.gone, singles);
    }
}

/// The kernel's offload capabilities, if it supports GSO.
fn offload() -> Option<UdpSocketState> {
    kernel().filter(|state| state.max_gso_segments() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind() -> Socket {
        Socket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
    }

    fn received(socket: &Socket) -> Vec<Vec<u8>> {
        let mut buf = vec![0; 65_536];
        // On loopback a datagram is in the receiver's queue when it is sent.
        std::iter::from_fn(|| socket.recv(&mut buf).ok().map(|(len, _)| buf[..len].to_vec())).collect()
    }

    fn enqueue(outflow: &mut Outflow, datagram: &[u8], to: SocketAddr) {
        let start = outflow.bytes.len();
        outflow.bytes.extend_from_slice(datagram);
        outflow.enqueue(to, start);
    }

    #[test]
    fn datagrams_reach_their_destinations_in_order_with_and_without_gso() {
        for offers in [true, false] {
            let from = bind();
            let to = [bind(), bind()];
            let addrs = [0, 1].map(|at: usize| to[at].local_addr().unwrap());
            // Mix full-size and short datagrams, first in runs to one address and then alternating.
            let datagrams: Vec<(usize, Vec<u8>)> = (0..90_u8)
                .map(|n| (usize::from((n / 7 + n / 50 * n) % 2), vec![n; if n % 5 == 4 { 40 } else { 1400 }]))
                .collect();
            let mut outflow = Outflow::default();
            let mut left = datagrams.iter();
            if !offers {
                outflow.offload = None;
            }
            let mut sent = 0;
            while !left.as_slice().is_empty() {
                let departure = outflow.send(&from, 40, |out| {
                    let (at, datagram) = left.next()?;
                    out.extend_from_slice(datagram);
                    Some(addrs[*at])
                });
                assert!(departure.refused == 0, "{departure:?}");
                sent += departure.sent;
            }
            assert_eq!(sent, 90);
            for (at, socket) in to.iter().enumerate() {
                let expected = datagrams.iter().filter(|(to, _)| *to == at).map(|(_, datagram)| datagram);
                assert!(received(socket).iter().eq(expected), "what was sent to {at}");
            }
        }
    }

    #[test]
    fn full_datagrams_to_one_address_share_a_gso_batch() {
        let here = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut outflow = Outflow::default();
        if outflow.offload.is_none() {
            return;
        }
        (0..5).for_each(|n| enqueue(&mut outflow, &[n; 1400], here));
        enqueue(&mut outflow, &[9; 30], here);
        assert_eq!(outflow.batches.len(), 1, "the last one may be shorter");
        enqueue(&mut outflow, &[9; 30], here);
        assert_eq!(outflow.batches.len(), 2, "and ends it");
        enqueue(&mut outflow, &[0; 30], here);
        assert_eq!(outflow.batches.len(), 3, "short ones travel alone");
        enqueue(&mut outflow, &[0; 1400], here);
        enqueue(&mut outflow, &[0; 1400], SocketAddr::from(([192, 0, 2, 1], 2)));
        assert_eq!(outflow.batches.len(), 5, "another address");
        enqueue(&mut outflow, &[0; 1500], SocketAddr::from(([192, 0, 2, 1], 2)));
        assert_eq!(outflow.batches.len(), 6, "a longer one");
        enqueue(&mut outflow, &[0; 1400], SocketAddr::from(([192, 0, 2, 1], 2)));
        assert_eq!(
            outflow.batches.len(),
            7,
            "a single one, which may look for the path's limit, is not followed by a shorter one"
        );
        enqueue(&mut outflow, &[0; 1500], here);
        enqueue(&mut outflow, &[0; 1400], here);
        assert_eq!(outflow.batches.len(), 8, "unless the path surely takes it");
    }

    #[test]
    fn gso_size_limit_applies_per_batch() {
        let mut outflow = Outflow::default();
        for port in [1, 1, 1, 2, 2, 2] {
            enqueue(&mut outflow, &[0; 16_000], SocketAddr::from(([127, 0, 0, 1], port)));
            assert!(!outflow.is_full());
        }
        enqueue(&mut outflow, &[0; 16_000], SocketAddr::from(([127, 0, 0, 1], 2)));
        assert_eq!(outflow.is_full(), outflow.offload.is_some(), "it can take no more");
        enqueue(&mut outflow, &[0; 16_000], SocketAddr::from(([127, 0, 0, 1], 3)));
        assert!(outflow.is_full(), "there is no room for a third");
    }

    #[test]
    fn refused_gso_batch_is_sent_as_single_datagrams() {
        let from = bind();
        let to = bind();
        let addr = to.local_addr().unwrap();
        let mut outflow = Outflow::default();
        // Together these exceed the maximum UDP payload, so the kernel refuses the batch.
        enqueue(&mut outflow, &[1; 40_000], addr);
        outflow.bytes.extend_from_slice(&[2; 40_000]);
        outflow.batches[0].end = 80_000;
        enqueue(&mut outflow, &[3; 10], addr);
        let mut departure = Departure::default();
        outflow.depart(&from, &mut departure);
        assert_eq!((departure.sent, departure.refused), (3, 0));
        assert_eq!(received(&to).iter().map(Vec::len).collect::<Vec<_>>(), [40_000, 40_000, 10]);
    }

    #[test]
    fn replies_come_from_the_contacted_address_and_other_sends_from_the_advertised_one() {
        let cases = [([127, 0, 0, 9], [127, 0, 0, 9]), ([192, 0, 2, 1], [127, 0, 0, 1])];
        for (listen, (advertised, default)) in
            ["0.0.0.0:0", "[::]:0"].into_iter().flat_map(|l| cases.map(|c| (l, c)))
        {
            let mut server = crate::bind_with_fallback(listen.parse().unwrap(), Socket::bind).unwrap();
            server.set_advertised(advertised.into()).unwrap();
            let at = |ip: [u8; 4]| SocketAddr::from((ip, server.local_addr().unwrap().port()));
            let remotes = [[127, 0, 0, 2], [127, 0, 0, 3], default].map(|ip| (bind(), at(ip)));
            remotes[..2].iter().for_each(|(remote, asked)| remote.send(b"?", *asked).unwrap());
            assert_eq!(crate::Intake::default().fill(&server).unwrap(), 2);
            // Short datagrams leave by sendmmsg, full ones by GSO.
            for len in [10, 1400] {
                let mut left = remotes.iter().flat_map(|(remote, _)| [remote; 3]);
                let departure = Outflow::default().send(&server, 10, |out| {
                    let to = left.next()?;
                    out.resize(out.len() + len, 0);
                    to.local_addr().ok()
                });
                assert_eq!((departure.sent, departure.refused), (9, 0));
                for (remote, source) in &remotes {
                    let got: Vec<_> = std::iter::from_fn(|| remote.recv(&mut [0; 2000]).ok()).collect();
                    assert_eq!(got, [(len, *source); 3], "{listen}");
                }
            }
        }
    }

    #[test]
    fn refused_datagram_does_not_block_later_ones() {
        let from = bind();
        let to = bind();
        let addr = to.local_addr().unwrap();
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut datagrams = [addr, nowhere, addr, addr, nowhere].into_iter();
        let departure = Outflow::default().send(&from, 10, |out| {
            let to = datagrams.next()?;
            out.push(datagrams.len() as u8);
            Some(to)
        });
        assert_eq!((departure.sent, departure.refused), (3, 2));
        assert_eq!(departure.error.map(|(to, _)| to), Some(nowhere));
        assert_eq!(received(&to), [[4], [2], [1]]);
    }
}
