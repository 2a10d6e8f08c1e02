//! Writes of 100 kB values. Each storage mode is compared with a Valkey that uses the disk in the same way.

use super::{Options, tool};
use crate::hosts::HOSTS;
use crate::report::Measured;
use crate::samples::{Samples, Unit};
use crate::system::{Product, System};
use crate::variants::Variant;
use crate::{Fallible, runner};

/// The workload's name on the command line.
pub(super) const NAME: &str = "set-100k";
const VALUE_BYTES: u64 = 100_000;
/// The number of connections, and of keys.
const CLIENTS: u64 = 50;
/// A cluster's unmeasured requests. They fill the log twice over, after which it reuses its segments.
const CLUSTER_WARM_UP: u64 = 6000;
const VALKEY_WARM_UP: u64 = 1500;
/// The most requests in a turn of a durable system, since the append-only files only grow.
const DURABLE_TURN_MAX: u64 = 3000;

/// Measures every selected variant, one at a time.
pub(super) fn run(options: &Options) -> Fallible<Samples> {
    let mut table = Samples::new(format!("SET of 100 kB, `-c {CLIENTS}`"));
    options.variants.all().into_iter().try_for_each(|variant| compare(options, variant, &mut table))?;
    Ok(table)
}

fn send(system: &dyn System, server: usize, requests: u64) -> Fallible<Measured> {
    tool::measure(
        system.enter(server)?,
        requests,
        &format!("-c {CLIENTS} -r {CLIENTS} -d {VALUE_BYTES} -t SET"),
    )
}

fn compare(options: &Options, variant: Variant, table: &mut Samples) -> Fallible<()> {
    let setup = |index| options.setup(&options.common.dir, index, 2 * CLIENTS * VALUE_BYTES);
    let valkey = options.start(Product::Valkey { durable: variant.durable }, setup(0))?;
    let cluster = options.start(Product::Haystack(variant), setup(1))?;
    // The requests per second in each system's latest turn.
    let mut our_rate = send(&*cluster, 0, CLUSTER_WARM_UP)?.rate();
    let mut their_rate = send(&*valkey, 0, VALKEY_WARM_UP)?.rate();
    let most = if variant.durable { DURABLE_TURN_MAX } else { u64::MAX };
    let seconds = (options.duration / HOSTS.into()).as_secs_f64();
    let turn = |system: &dyn System, server, rate: &mut f64| {
        // Replicas that still catch up would take their time from the next turn.
        valkey.await_rest()?;
        let requests = ((*rate * seconds) as u64).clamp(CLIENTS, most);
        send(system, server, requests).inspect(|measured| *rate = measured.rate())
    };
    runner::repeat(options.common.runs, |_| {
        let mut theirs = Measured::new();
        let mut ours = Measured::new();
        // Each daemon gets a turn, because the port of a partition's leader is faster than the others.
        for daemon in 0..HOSTS.into() {
            theirs.add(&turn(&*valkey, 0, &mut their_rate)?);
            ours.add(&turn(&*cluster, daemon, &mut our_rate)?);
        }
        for (name, measured) in [(valkey.name().as_str(), &theirs), ("Three daemons", &ours)] {
            let megabytes = measured.rate() * VALUE_BYTES as f64 / 1e6;
            table.add(variant, format!("{name}, per second"), Unit::Megabytes, megabytes);
        }
        table.add(variant, "Ratio", Unit::Ratio, ours.rate() / theirs.rate());
        Ok(())
    })
}
