//! Network partitions and other link faults.

use haystack_kit::{LinkFault, Ppm};

use super::{Injector, pairs};
use crate::scenario::faults::Fault;
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

impl Injector {
    /// Chooses the one-way links that a network fault affects, as `(from, to, fault)`.
    pub(super) fn link_faults(
        &mut self,
        world: &mut World,
        fault: Fault,
    ) -> Option<Vec<(usize, usize, LinkFault)>> {
        let victim = self.victim(world)?;
        let daemons = world.daemons();
        let all = 0..world.unused_host();
        let others: Vec<usize> = daemons.clone().filter(|host| *host != victim).collect();
        let other = self.dice.pick(&others)?;
        let cut = |pairs: Vec<(usize, usize)>| {
            pairs.into_iter().map(|(from, to)| (from, to, LinkFault::Cut)).collect::<Vec<_>>()
        };
        let both = |a: usize, b: usize| [(a, b), (b, a)];
        Some(match fault {
            Fault::CutOneWay => cut(vec![if self.dice.coin() { (victim, other) } else { (other, victim) }]),
            Fault::CutBothWays => cut(both(victim, other).to_vec()),
            Fault::Deafen => cut(all.filter(|host| *host != victim).map(|host| (host, victim)).collect()),
            Fault::Mute => cut(all.filter(|host| *host != victim).map(|host| (victim, host)).collect()),
            Fault::IsolatePeers => cut(others.iter().flat_map(|host| both(*host, victim)).collect()),
            Fault::Isolate => {
                cut(all.filter(|host| *host != victim).flat_map(|host| both(host, victim)).collect())
            }
            Fault::Split => {
                let sides: Vec<bool> = all.map(|_| self.dice.coin()).collect();
                cut(pairs(sides.len()).filter(|(a, b)| sides[*a] != sides[*b]).collect())
            }
            Fault::Bridge => {
                let sides: Vec<bool> = daemons.map(|_| self.dice.coin()).collect();
                let apart = |(a, b): &(usize, usize)| sides[*a] != sides[*b] && *a != victim && *b != victim;
                cut(pairs(sides.len()).filter(apart).collect())
            }
            Fault::Chain => {
                let mut row: Vec<usize> = daemons.collect();
                self.dice.shuffle(&mut row);
                cut(pairs(row.len())
                    .filter(|(a, b)| a.abs_diff(*b) > 1)
                    .map(|(a, b)| (row[a], row[b]))
                    .collect())
            }
            Fault::Star => cut(pairs(daemons.len()).filter(|(a, b)| *a != victim && *b != victim).collect()),
            Fault::RandomCuts => {
                let ppm = self.dice.range(100_000, 600_000) as Ppm;
                cut(pairs(daemons.len()).filter(|_| self.dice.chance(ppm)).collect())
            }
            Fault::CutClient => {
                let clients: Vec<usize> = world.clients().collect();
                cut(both(self.dice.pick(&clients)?, victim).to_vec())
            }
            Fault::DropReplies => {
                let client = self.dice.pick(&world.clients().collect::<Vec<_>>())?;
                cut(daemons.map(|host| (host, client)).collect())
            }
            Fault::Lossy => {
                let ppm = self.dice.range(300_000, 1_000_000) as Ppm;
                vec![(victim, other, LinkFault::Lossy(ppm))]
            }
            Fault::Slow => {
                vec![(victim, other, LinkFault::Slow(self.dice.magnitude(MILLIS, 2 * SECONDS)))]
            }
            Fault::Clog => {
                let until = world.now() + self.dice.magnitude(10 * MILLIS, 2 * SECONDS);
                vec![(victim, other, LinkFault::Clogged(until))]
            }
            Fault::SlowHost => {
                let nanos = self.dice.magnitude(MILLIS, SECONDS);
                all.filter(|host| *host != victim)
                    .map(|host| (victim, host, LinkFault::Slow(nanos)))
                    .collect()
            }
            Fault::SlowNews => {
                let nanos = self.dice.magnitude(100 * MILLIS, 3 * SECONDS);
                others.iter().map(|host| (*host, victim, LinkFault::Slow(nanos))).collect()
            }
            Fault::Squeeze => vec![(victim, other, LinkFault::DropLarge)],
            _ => return None,
        })
    }
}
