//! Random combinations of faults.

use haystack_wire::rng::Rng;

use crate::report::Row;
use crate::stage::{Expected, Stage};

/// The number of combinations per seed.
const DRAWS: usize = 3;

/// Random netem options for one direction of a host.
fn impairment(rng: &mut Rng) -> String {
    let percent = rng.below(20) + 1;
    match rng.below(6) {
        0 => format!("loss random {percent}%"),
        1 => format!("loss gemodel {percent}% 30% 100% 0%"),
        2 => format!("delay {}ms {percent}ms", 20 + percent),
        3 => format!("duplicate {percent}%"),
        4 => format!("delay {percent}ms reorder 50% 50%"),
        _ => "rate 5mbit limit 50".to_owned(),
    }
}

/// Impairs both directions of every host at random. One host is also cut off from a peer, unplugged or paused.
pub(super) fn drawn(seed: u64) -> Vec<Row> {
    let mut rng = Rng::from_u64(seed);
    let mut stage = Stage::new(3, 4);
    for draw in 1..=DRAWS {
        let name = format!("draw {draw} of seed {seed}");
        let mut description = format!("  {name}:");
        let hosts = stage.cluster.running();
        let impairments: Vec<(String, String)> =
            hosts.iter().map(|_| (impairment(&mut rng), impairment(&mut rng))).collect();
        for (host, (sent, received)) in hosts.iter().zip(&impairments) {
            description += &format!(" {host} sends by {sent}, receives by {received};");
        }
        let victim = rng.below(hosts.len() as u64) as usize;
        let host = &hosts[victim];
        let other = &hosts[(victim + 1) % hosts.len()];
        let fault = rng.below(3);
        description += &match fault {
            0 => format!(" {host} does not reach {other}"),
            1 => format!(" {host} is unplugged for 2 s"),
            _ => format!(" {host} is paused for 2 s"),
        };
        eprintln!("{description}");
        stage.fault(&name, Expected::silence(12), |stage| {
            for (host, (sent, received)) in hosts.iter().zip(&impairments) {
                stage.network.shape_sent(host, sent);
                stage.network.shape_received(host, received);
            }
            stage.hold(1.0);
            match fault {
                0 => stage.network.cut(host, other),
                1 => stage.network.unplug(host),
                _ => stage.cluster.signal(host, "STOP"),
            }
            stage.hold(2.0);
            if fault == 2 {
                stage.cluster.signal(host, "CONT");
            }
        });
    }
    stage.end()
}
