//! Moves datagrams between the sockets of hosts.

use std::net::SocketAddr;

use haystack_kit::Damage;

use super::host::{Process, Socket, resident};
use super::packets::Sent;
use super::{Event, TURN_DATAGRAMS, World};
use crate::scenario::faults::Fault;

impl World {
    pub(crate) fn arrive(&mut self, packet: u32, to: usize) {
        let bytes = self.packets.len(packet);
        let host = &mut self.hosts[to];
        if matches!(host.process, Process::None) || host.inbox_bytes + bytes > host.buffer {
            host.impact.overflows += u64::from(host.inbox_bytes + bytes > host.buffer);
            let name =
                if matches!(host.process, Process::None) { "arrived_nowhere" } else { "socket_overflow" };
            self.coverage.add("net", name, 1);
            self.packets.drop(packet);
            return;
        }
        host.inbox.push_back(packet);
        host.inbox_bytes += bytes;
        self.schedule_turn(to);
    }

    /// Routes a datagram through the faulty network and schedules its arrival.
    fn send(&mut self, when: u64, (from, to): (usize, usize), sockets: (Socket, Socket), bytes: &[u8]) {
        let fate = self.net.route(when, from, to, bytes.len());
        if let Some(tap) = &mut self.packets.tap {
            let lost = fate[0].is_none() || matches!(self.hosts[to].process, Process::None);
            tap.push(Sent { at: when, from, to, bytes: bytes.to_vec(), lost });
        }
        for arrival in fate.into_iter().flatten() {
            let packet = self.packets.put(from, bytes, arrival.damage);
            self.packets.get_mut(packet).sockets = sockets;
            self.queue.push(arrival.at, Event::Arrive { packet, to: to as u16 });
        }
    }

    /// Resolves an address to a socket. Returns `None` if the host has moved, and the unused host for unknown addresses.
    fn host_at(&mut self, addr: SocketAddr) -> Option<(usize, Socket)> {
        let at = resident(addr);
        let ghost = self.unused_host();
        let socket =
            self.hosts.get(at).and_then(|host| Socket::all().find(|it| it.address(host.addr) == addr));
        match self.hosts.get_mut(at) {
            Some(_) if socket.is_some() => socket.map(|socket| (at, socket)),
            Some(host) if at != ghost => {
                host.impact.missed += 1;
                None
            }
            _ => Some((ghost, Socket::MAIN)),
        }
    }

    /// Passes the datagrams in a host's socket buffer to `take`, and returns their number.
    pub(crate) fn read(&mut self, at: usize, mut take: impl FnMut(SocketAddr, &mut [u8])) -> u64 {
        self.read_sockets(at, |_, from, bytes| take(from, bytes))
    }

    /// Like [`Self::read`], for a process with several sockets. They share one buffer.
    pub(crate) fn read_sockets(
        &mut self,
        at: usize,
        mut take: impl FnMut(Socket, SocketAddr, &mut [u8]),
    ) -> u64 {
        let ghost = self.hosts[self.unused_host()].addr;
        let mut count = 0;
        while count < TURN_DATAGRAMS {
            let Some(number) = self.hosts[at].inbox.pop_front() else { break };
            let packet = self.packets.get_mut(number);
            let from = usize::from(packet.from);
            let len = packet.bytes.len() as u64;
            let from = packet.sockets.0.address(self.hosts[from].addr);

            self.trace.mix(self.queue.now() ^ (len << 40) ^ ((at as u64) << 56));
            self.trace
                .mix(packet.bytes.last_chunk::<4>().map_or(0, |tail| u64::from(u32::from_be_bytes(*tail))));
            take(packet.sockets.1, from, &mut packet.bytes);
            if let Some(fault) = packet.foreign {
                self.count_fault(fault);
                self.packets.spoofed_credit += if from == ghost { len as i64 } else { 0 };
            }
            self.hosts[at].inbox_bytes -= len;
            self.packets.drop(number);
            count += 1;
        }
        count
    }

    /// Calls `give` repeatedly to produce datagrams, sends them at the time `when`, and returns how many there were.
    pub(crate) fn write(
        &mut self,
        at: usize,
        when: u64,
        give: impl FnMut(&mut Vec<u8>) -> Option<SocketAddr>,
    ) -> u64 {
        self.write_socket((at, Socket::MAIN), when, give)
    }

    pub(crate) fn write_socket(
        &mut self,
        (at, socket): (usize, Socket),
        when: u64,
        mut give: impl FnMut(&mut Vec<u8>) -> Option<SocketAddr>,
    ) -> u64 {
        let mut buf = std::mem::take(&mut self.packets.buf);
        let mut count = 0;
        while count < TURN_DATAGRAMS
            && let Some(addr) = give(&mut buf)
        {
            match self.host_at(addr) {
                Some((to, _)) if to == self.unused_host() => {
                    self.coverage.add("net", "answers_to_spoofed_calls", 1);
                    self.packets.spoofed_credit -= buf.len() as i64;
                    self.packets.amplified = self.packets.amplified.max(-self.packets.spoofed_credit);
                }
                Some((to, receiver)) => {
                    self.packets.keep(at, to, &buf);
                    self.send(when, (at, to), (socket, receiver), &buf);
                }
                None => {}
            }
            count += 1;
        }
        self.packets.buf = buf;
        count
    }

    /// Schedules the arrival of a forged or replayed datagram.
    pub(crate) fn inject(&mut self, at: u64, (from, to): (usize, usize), bytes: &[u8], fault: Fault) {
        let packet = self.packets.put(from, bytes, Damage::None);
        self.packets.get_mut(packet).foreign = Some(fault);
        self.queue.push(at, Event::Arrive { packet, to: to as u16 });
    }
}
