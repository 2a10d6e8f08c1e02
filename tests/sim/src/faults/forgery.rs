//! The attacker: somebody without a key who has recorded what went over the network, and sends what he likes in anybody's
//! name.

use super::Fault;
use crate::cluster::Cluster;
use crate::scenario::SECONDS;

impl Cluster {
    /// Old datagrams arrive again, at their receivers or at others, from their senders or from nowhere.
    pub(super) fn replay(&mut self) {
        let now = self.queue.now();
        let count = self.nemesis.dice.magnitude(1, 200);
        for _ in 0..count {
            let dice = &mut self.nemesis.dice;
            let at = dice.index(self.packets.kept.len());
            let Some(old) = self.packets.kept.get(at).cloned() else { break };
            let to =
                if dice.chance(900_000) { usize::from(old.to) } else { dice.index(self.hosts.len() - 1) };
            let from = if dice.chance(900_000) { usize::from(old.from) } else { self.hosts.len() - 1 };
            let when = now + dice.below(SECONDS);
            self.inject(when, (from, to), &old.bytes, Fault::Replay);
        }
    }

    /// Datagrams that nobody sent arrive.
    pub(super) fn forge(&mut self) {
        let now = self.queue.now();
        for _ in 0..self.nemesis.dice.magnitude(1, 200) {
            let dice = &mut self.nemesis.dice;
            let at = dice.index(self.packets.kept.len());
            let mut bytes = match self.packets.kept.get(at) {
                Some(old) if dice.coin() => old.bytes.clone(),
                _ => (0..dice.magnitude(1, 1500)).map(|_| dice.u64() as u8).collect(),
            };
            for _ in 0..dice.range(0, 8) {
                let at = dice.index(bytes.len());
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = dice.u64() as u8;
                }
            }
            let (from, to) = (dice.index(self.hosts.len()), dice.index(self.hosts.len() - 1));
            let when = now + dice.below(SECONDS);
            self.inject(when, (from, to), &bytes, Fault::Forge);
        }
    }

    /// Calls that were recorded come from where nobody called, each many times, so that the answers hit somebody else.
    pub(super) fn spoof(&mut self) {
        let now = self.queue.now();
        let daemons = self.daemons().end;
        for _ in 0..self.nemesis.dice.magnitude(10, 300) {
            let dice = &mut self.nemesis.dice;
            let at = dice.index(self.packets.calls.len());
            let Some(call) = self.packets.calls.get(at).cloned() else { return };
            let to = if dice.coin() { usize::from(call.to) } else { dice.index(daemons) };
            let from = if dice.coin() { self.hosts.len() - 1 } else { dice.index(self.hosts.len() - 1) };
            let when = now + dice.below(SECONDS);
            self.inject(when, (from, to), &call.bytes, Fault::Spoof);
        }
    }
}
