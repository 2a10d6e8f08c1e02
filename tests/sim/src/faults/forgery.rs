//! A simulated attacker who has no key, but records traffic and can forge source addresses.

use super::Injector;
use crate::scenario::SECONDS;
use crate::scenario::faults::Fault;
use crate::world::World;

impl Injector {
    /// Replays recorded datagrams, sometimes with a different source or destination.
    pub(super) fn replay(&mut self, world: &mut World) {
        let now = world.now();
        let count = self.dice.magnitude(1, 200);
        for _ in 0..count {
            let dice = &mut self.dice;
            let at = dice.index(world.packets.kept.len());
            let Some(old) = world.packets.kept.get(at).cloned() else { break };
            let to =
                if dice.chance(900_000) { usize::from(old.to) } else { dice.index(world.hosts.len() - 1) };
            let from = if dice.chance(900_000) { usize::from(old.from) } else { world.hosts.len() - 1 };
            let when = now + dice.below(SECONDS);
            world.inject(when, (from, to), &old.bytes, Fault::Replay);
        }
    }

    /// Injects random datagrams and corrupted copies of recorded ones.
    pub(super) fn forge(&mut self, world: &mut World) {
        let now = world.now();
        for _ in 0..self.dice.magnitude(1, 200) {
            let dice = &mut self.dice;
            let at = dice.index(world.packets.kept.len());
            let mut bytes = match world.packets.kept.get(at) {
                Some(old) if dice.coin() => old.bytes.clone(),
                _ => (0..dice.magnitude(1, 1500)).map(|_| dice.u64() as u8).collect(),
            };
            for _ in 0..dice.range(0, 8) {
                let at = dice.index(bytes.len());
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = dice.u64() as u8;
                }
            }
            let from = dice.index(world.hosts.len());
            let to = dice.index(world.hosts.len() - 1);
            let when = now + dice.below(SECONDS);
            world.inject(when, (from, to), &bytes, Fault::Forge);
        }
    }

    /// Replays handshakes with forged source addresses, as in a reflection attack.
    pub(super) fn spoof(&mut self, world: &mut World) {
        let now = world.now();
        let daemons = world.daemons().end;
        for _ in 0..self.dice.magnitude(10, 300) {
            let dice = &mut self.dice;
            let at = dice.index(world.packets.calls.len());
            let Some(call) = world.packets.calls.get(at).cloned() else { return };
            let to = if dice.coin() { usize::from(call.to) } else { dice.index(daemons) };
            let from = if dice.coin() { world.hosts.len() - 1 } else { dice.index(world.hosts.len() - 1) };
            let when = now + dice.below(SECONDS);
            world.inject(when, (from, to), &call.bytes, Fault::Spoof);
        }
    }
}
