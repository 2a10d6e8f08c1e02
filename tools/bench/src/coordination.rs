//! Compares watches and locks with etcd's, with servers and clients in the three zones of `zones`.
//!
//! The same loops drive every system. Each client has a thread and a connection of its own, and the clients are spread
//! evenly over the zones.

mod etcd;
mod haystack;

use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use structopt::StructOpt;

use crate::client::TIMEOUT;
use crate::etcd::{Etcd, ROUND_TRIP, create_zones};
use crate::process::{now, pause};
use crate::report::machine;
use crate::samples::{Ratios, Samples, Unit};
use crate::system::{Daemons, System as _};
use crate::variants::{Variant, seconds};
use crate::{Fallible, interrupt, runner};
use haystack::{Native, RedisPort};

/// The pause before each write, in which the watchers of a system that polls send their next requests.
const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// The time to live of a lock, which no measurement reaches.
const TTL: Duration = Duration::from_secs(600);

#[derive(StructOpt)]
pub(crate) struct Options {
    /// Systems to measure; ratios refer to the first. `native` is the Rust client, and `redis` the Redis port
    #[structopt(
        long,
        default_value = "etcd,native,redis",
        use_delimiter = true,
        possible_values = &["etcd", "native", "redis"]
    )]
    systems: Vec<String>,
    /// Numbers of watchers to measure
    #[structopt(long, default_value = "1000", use_delimiter = true)]
    watchers: Vec<NonZeroUsize>,
    /// Numbers of clients that contend for a lock
    #[structopt(long, default_value = "3,12,48", use_delimiter = true)]
    contenders: Vec<NonZeroUsize>,
    /// Microseconds that are added to each sync
    #[structopt(long, default_value = "1000")]
    sync_us: u32,
    /// Seconds per measurement
    #[structopt(long, default_value = "3", parse(try_from_str = seconds))]
    duration: Duration,
    /// Repetitions of each measurement; the tables show medians
    #[structopt(long, default_value = "3")]
    runs: NonZeroU32,
}

/// A running system, and one way to use it.
trait Service {
    /// The title of its column in a table.
    fn name(&self) -> String;

    /// Connects a client. Consecutive numbers rotate over the zones.
    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>>;
}

trait Client: Send {
    fn put(&mut self, key: &str) -> Fallible<()>;

    /// Returns once the watch is established.
    fn watch(self: Box<Self>, prefix: &str) -> Fallible<Watch>;

    /// Waits for a lock, and releases it at once.
    fn pass_lock(&mut self, name: &str) -> Fallible<()>;
}

/// Waits for the next change.
type Watch = Box<dyn FnMut() -> Fallible<()> + Send>;

pub(crate) fn run(options: &Options) -> Fallible<()> {
    let Options { duration, runs, sync_us, .. } = *options;
    let setup = create_zones(sync_us)?;
    let daemons = Daemons::start(Variant::DEFAULT, setup.clone())?;
    daemons.ctl(&["rolling-check", "--wait"])?;
    daemons.await_rest()?;
    let start = |name: &String| -> Fallible<Box<dyn Service + '_>> {
        Ok(match name.as_str() {
            "etcd" => Box::new(Etcd::start(&setup)?),
            "native" => Box::new(Native(&daemons)),
            _ => Box::new(RedisPort(&daemons)),
        })
    };
    let services = options.systems.iter().map(start).collect::<Fallible<Vec<_>>>()?;

    let mut notices = Samples::comparing("From a write until the last watcher has it", Ratios::Beside);
    let mut handovers = Samples::comparing("Lock handovers per second", Ratios::Beside);
    let mut serial = 0;
    let mut compare = |table: &mut Samples, row: String, unit: Unit, measure: &Measure<'_>| {
        runner::compare(runs, &services, |_, service| {
            serial += 1;
            let value = measure(&**service, &format!("bench/{serial}/"))?;
            eprintln!("{}: {row}: {}", service.name(), unit.format(value));
            table.compare(&row, service.name(), unit, value);
            Ok(())
        })
    };
    for count in &options.contenders {
        compare(&mut handovers, format!("{count} clients"), Unit::Whole, &|service, name| {
            handover_rate(service, name, count.get(), duration)
        })?;
    }
    for count in &options.watchers {
        compare(&mut notices, format!("{count} watchers"), Unit::Micros, &|service, prefix| {
            Ok(notice_time(service, prefix, count.get(), duration)?.as_secs_f64() * 1e6)
        })?;
    }
    println!("{}; round trip {ROUND_TRIP:?}, sync {sync_us} us\n{notices}{handovers}", machine());
    Ok(())
}

/// Measures one cell once, on keys with the given prefix.
type Measure<'a> = dyn Fn(&dyn Service, &str) -> Fallible<f64> + 'a;

/// The median time from sending a write until all watchers have its change. The writer's zone rotates.
fn notice_time(service: &dyn Service, prefix: &str, count: usize, duration: Duration) -> Fallible<Duration> {
    let zones = usize::from(crate::hosts::HOSTS);
    let mut writers = (0..zones).map(|zone| service.connect(zone)).collect::<Fallible<Vec<_>>>()?;
    let writes = (duration.div_duration_f64(WRITE_PAUSE) as usize).max(1).next_multiple_of(zones);
    let (sender, noticed) = channel();
    for client in 0..count {
        let mut watch = service.connect(client)?.watch(prefix)?;
        let sender = sender.clone();
        thread::Builder::new()
            .spawn(move || (0..writes).all(|_| sender.send(watch().map(|()| now())).is_ok()))?;
        interrupt::check()?;
    }
    let mut times = Vec::new();
    pause(WRITE_PAUSE);
    for write in 0..writes {
        let start = now();
        writers[write % zones].put(&format!("{prefix}key"))?;
        // Collect the times only afterwards, so that this thread does not compete with the watchers.
        pause(WRITE_PAUSE);
        times.push(latest(&noticed, count)? - start);
    }
    times.sort();
    Ok(times[writes / 2])
}

/// Acquisitions per second. In each round, all clients ask for the lock at once, and each gets it once. A lock that
/// does not queue its waiters thus gains nothing by returning to its last holder, or by favoring the leader's zone.
fn handover_rate(service: &dyn Service, name: &str, count: usize, duration: Duration) -> Fallible<f64> {
    let (sender, released) = channel();
    let mut starters = Vec::new();
    for client in 0..count {
        let mut client = service.connect(client)?;
        let (starter, rounds) = channel::<()>();
        let sender = sender.clone();
        let name = name.to_owned();
        thread::Builder::new().spawn(move || {
            rounds.iter().all(|()| sender.send(client.pass_lock(&name).map(|()| now())).is_ok())
        })?;
        starters.push(starter);
    }
    let round = || {
        starters.iter().try_for_each(|starter| starter.send(()))?;
        latest(&released, count)
    };
    // The first round opens the sessions.
    let start = round()?;
    let mut rounds = 0;
    loop {
        let elapsed = round()? - start;
        rounds += 1;
        if elapsed >= duration {
            return Ok((rounds * count) as f64 / elapsed.as_secs_f64());
        }
    }
}

/// The latest of the next `count` times.
fn latest(times: &Receiver<Fallible<Instant>>, count: usize) -> Fallible<Instant> {
    let next = || times.recv_timeout(TIMEOUT).map_err(|_| format!("a client took more than {TIMEOUT:?}"))?;
    let last = (1..count).try_fold(next()?, |last, _| next().map(|time| time.max(last)))?;
    interrupt::check().map(|()| last)
}
