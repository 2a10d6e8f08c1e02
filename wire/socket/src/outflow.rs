//! What leaves through the socket, in as few calls as the kernel allows: a call costs as much as a third of a datagram, and a
//! datagram much more than its bytes.

use std::io;
use std::net::{IpAddr, SocketAddr};

use haystack_wire::link::base_mtu;
use quinn_udp::UdpSocketState;

use crate::errors::{exceeds_loopback_mtu, is_mtu_probe_failure, may_be_bad_source};
use crate::pktinfo::send_from;
use crate::socket::{CALL, FEW, FULL, Socket, kernel};

/// Bytes of all datagrams that travel together: what fits into the largest one of UDP over either IP.
const BYTES_MOST: usize = 65_487;

/// Datagrams to one address that the kernel takes as one (UDP_SEGMENT, udp(7)). All have one length, only the last
/// may be shorter; but not after a single one that may look for the path's limit, and be refused.
#[derive(Clone, Copy, Debug)]
struct Train {
    to: SocketAddr,
    /// Bytes of each datagram but the last.
    segment: usize,
    /// Where it begins and ends among the bytes.
    start: usize,
    end: usize,
}

impl Train {
    const fn is_single(&self) -> bool {
        self.end - self.start <= self.segment
    }
}

/// The way out.
#[derive(Debug)]
pub struct Outflow {
    /// None where the kernel takes one datagram to an address at a time.
    offload: Option<UdpSocketState>,
    /// Datagrams on their way into the kernel, one after another.
    bytes: Vec<u8>,
    trains: Vec<Train>,
    /// How many of the trains have left.
    gone: usize,
}

/// What became of datagrams.
#[derive(Debug, Default)]
pub struct Departure {
    /// How many the kernel took.
    pub sent: u64,
    /// How many it refused.
    pub refused: u64,
    /// The destination and error of the last one that was not a path MTU probe.
    pub error: Option<(SocketAddr, io::Error)>,
}

impl Default for Outflow {
    /// Nothing to send yet.
    fn default() -> Self {
        let trains = Vec::with_capacity(CALL);
        Self { offload: offload(), bytes: Vec::new(), trains, gone: 0 }
    }
}

impl Outflow {
    /// Bytes of its buffer.
    pub const fn memory(&self) -> usize {
        self.bytes.capacity()
    }

    /// Sends the datagrams that `write` appends, each with where it goes: until it has none, or there were so many.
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
            self.couple(to, start);
            if self.is_full() {
                self.depart(socket, &mut total);
            }
        }
        self.depart(socket, &mut total);
        total
    }

    /// Puts the datagram that begins at `start` into a train: the last one, if it may.
    fn couple(&mut self, to: SocketAddr, start: usize) {
        let end = self.bytes.len();
        let (len, most) = (end - start, self.offload.as_ref().map_or(1, UdpSocketState::max_gso_segments));
        if let Some(last) = self.trains.last_mut() {
            let before = last.end - last.start;
            let open = last.segment >= FULL
                && before.is_multiple_of(last.segment)
                && before + last.segment <= BYTES_MOST.min(last.segment * most);
            let may_end = || !last.is_single() || last.segment <= base_mtu(to);
            if open && to == last.to && (len == last.segment || len < last.segment && may_end()) {
                last.end = end;
                return;
            }
        }
        self.trains.push(Train { to, segment: len, start, end });
    }

    /// Whether there is as much as should leave at once. There is room for two trains: a leader tells two followers the same, and
    /// a train that is cut passes the kernel twice.
    fn is_full(&self) -> bool {
        self.trains.last().is_some_and(|last| {
            let next_end = last.end + last.segment;
            self.trains.len() >= CALL && last.segment < FULL
                || next_end - last.start > BYTES_MOST
                || next_end > 2 * BYTES_MOST
        })
    }

    /// Sends all that is buffered.
    fn depart(&mut self, socket: &Socket, total: &mut Departure) {
        while let Some(&first) = self.trains.get(self.gone) {
            let source = socket.source_for(first.to);
            // How many trains leave, and how many datagrams that is.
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
                Ok((trains, datagrams)) => {
                    self.gone += trains;
                    total.sent += datagrams as u64;
                }
                Err(error) if first.is_single() => {
                    self.gone += 1;
                    let datagram = &self.bytes[first.start..first.end];
                    // The source may be a NAT's public address, or one that this host has lost.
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
                    // The library has taken a path for a device that cannot send several together.
                    if self.offload.as_ref().is_some_and(|state| state.max_gso_segments() == 1) {
                        self.offload = offload();
                    }
                }
                // A device that cannot do it, or a path that takes no datagram of this length: one by one, they show which.
                Err(_) => self.uncouple(),
            }
        }
        self.bytes.clear();
        self.trains.clear();
        self.gone = 0;
    }

    /// Sends the next single datagrams that share `source` in one call. Returns how many the kernel took.
    fn send_singles(&self, socket: &Socket, source: Option<IpAddr>) -> io::Result<usize> {
        let rest = &self.trains[self.gone..];
        let singles =
            rest.iter().take_while(|train| train.is_single() && socket.source_for(train.to) == source);
        let singles = singles.map(|train| (&self.bytes[train.start..train.end], train.to));
        match source {
            Some(source) => socket.with_sender(|sender| send_from(sender, source, singles.clone())),
            None if rest.len() > FEW => socket.send_each::<CALL>(singles),
            None => socket.send_each::<FEW>(singles),
        }
    }

    /// Sends the next single datagram over a loopback interface whose MTU is too small for it.
    #[cold]
    fn send_fragmented(&self, socket: &Socket, source: Option<IpAddr>) -> io::Result<usize> {
        let Train { to, start, end, .. } = self.trains[self.gone];
        let datagram = &self.bytes[start..end];
        let Some(source) = source else { return socket.send(datagram, to).map(|()| 1) };
        socket.with_fragmentation(|sender| send_from(sender, source, std::iter::once((datagram, to))))
    }

    /// Makes each datagram of the first train that is left a train of its own.
    fn uncouple(&mut self) {
        let Train { to, segment, start, end } = self.trains[self.gone];
        let singles = (start..end).step_by(segment);
        let singles = singles.map(|start| Train { to, segment, start, end: end.min(start + segment) });
        self.trains.splice(self.gone..=self.gone, singles);
    }
}

/// What the kernel can, if it takes several datagrams together.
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

    fn couple(outflow: &mut Outflow, datagram: &[u8], to: SocketAddr) {
        let start = outflow.bytes.len();
        outflow.bytes.extend_from_slice(datagram);
        outflow.couple(to, start);
    }

    #[test]
    fn all_arrive_in_order_where_they_should_whatever_joins_a_call() {
        for offers in [true, false] {
            let (from, to) = (bind(), [bind(), bind()]);
            let addrs = [0, 1].map(|at: usize| to[at].local_addr().unwrap());
            // Long ones, which join, and short ones, in runs to one address and to both in turns.
            let datagrams: Vec<(usize, Vec<u8>)> = (0..90_u8)
                .map(|n| (usize::from((n / 7 + n / 50 * n) % 2), vec![n; if n % 5 == 4 { 40 } else { 1400 }]))
                .collect();
            let (mut outflow, mut left) = (Outflow::default(), datagrams.iter());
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
    fn full_datagrams_to_one_address_travel_together() {
        let here = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut outflow = Outflow::default();
        if outflow.offload.is_none() {
            return;
        }
        (0..5).for_each(|n| couple(&mut outflow, &[n; 1400], here));
        couple(&mut outflow, &[9; 30], here);
        assert_eq!(outflow.trains.len(), 1, "the last one may be shorter");
        couple(&mut outflow, &[9; 30], here);
        assert_eq!(outflow.trains.len(), 2, "and ends it");
        couple(&mut outflow, &[0; 30], here);
        assert_eq!(outflow.trains.len(), 3, "short ones travel alone");
        couple(&mut outflow, &[0; 1400], here);
        couple(&mut outflow, &[0; 1400], SocketAddr::from(([192, 0, 2, 1], 2)));
        assert_eq!(outflow.trains.len(), 5, "another address");
        couple(&mut outflow, &[0; 1500], SocketAddr::from(([192, 0, 2, 1], 2)));
        assert_eq!(outflow.trains.len(), 6, "a longer one");
        couple(&mut outflow, &[0; 1400], SocketAddr::from(([192, 0, 2, 1], 2)));
        assert_eq!(
            outflow.trains.len(),
            7,
            "a single one, which may look for the path's limit, is not followed by a shorter one"
        );
        couple(&mut outflow, &[0; 1500], here);
        couple(&mut outflow, &[0; 1400], here);
        assert_eq!(outflow.trains.len(), 8, "unless the path surely takes it");
    }

    #[test]
    fn a_second_train_is_not_cut_short_by_the_first() {
        let mut outflow = Outflow::default();
        for port in [1, 1, 1, 2, 2, 2] {
            couple(&mut outflow, &[0; 16_000], SocketAddr::from(([127, 0, 0, 1], port)));
            assert!(!outflow.is_full());
        }
        couple(&mut outflow, &[0; 16_000], SocketAddr::from(([127, 0, 0, 1], 2)));
        assert_eq!(outflow.is_full(), outflow.offload.is_some(), "it can take no more");
        couple(&mut outflow, &[0; 16_000], SocketAddr::from(([127, 0, 0, 1], 3)));
        assert!(outflow.is_full(), "there is no room for a third");
    }

    #[test]
    fn what_the_kernel_refuses_together_is_sent_one_by_one() {
        let (from, to) = (bind(), bind());
        let addr = to.local_addr().unwrap();
        let mut outflow = Outflow::default();
        // No device here takes datagrams of this length together: two are more than a datagram of UDP holds.
        couple(&mut outflow, &[1; 40_000], addr);
        outflow.bytes.extend_from_slice(&[2; 40_000]);
        outflow.trains[0].end = 80_000;
        couple(&mut outflow, &[3; 10], addr);
        let mut departure = Departure::default();
        outflow.depart(&from, &mut departure);
        assert_eq!((departure.sent, departure.refused), (3, 0));
        assert_eq!(received(&to).iter().map(Vec::len).collect::<Vec<_>>(), [40_000, 40_000, 10]);
    }

    #[test]
    fn replies_leave_from_the_address_asked_and_all_else_from_the_advertised_one_if_it_is_local() {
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
    fn one_that_is_refused_holds_up_no_other() {
        let (from, to) = (bind(), bind());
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
