//! Measures Redis clients of all three daemons that compete for a few keys.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Duration;

use haystack_wire::rng::Rng;
use redis::{Connection, RedisResult};

use crate::daemons::{Daemons, counter};
use crate::report::{Measured, Stopwatch, machine};
use crate::turns;

const ACCOUNTS: [&str; 4] = ["account0", "account1", "account2", "account3"];
const TRANSFER: &str = "redis.call('decr', KEYS[1]) return redis.call('incr', KEYS[2])";
const RATE_LIMIT: &str =
    "redis.call('set', KEYS[1], 0, 'EX', 86400, 'NX') return redis.call('incr', KEYS[1])";

type Workload = fn(&mut Connection, &mut Rng) -> RedisResult<()>;

fn transfer(redis: &mut Connection, rng: &mut Rng) -> RedisResult<()> {
    let mut accounts = ACCOUNTS;
    rng.shuffle(&mut accounts);
    if rng.chance(0.5) {
        redis::pipe().atomic().decr(accounts[0], 1).incr(accounts[1], 1).exec(redis)
    } else {
        redis::cmd("EVAL").arg(TRANSFER).arg(2).arg(&accounts[..2]).exec(redis)
    }
}

fn rate_limit(redis: &mut Connection, rng: &mut Rng) -> RedisResult<()> {
    if rng.chance(0.5) {
        redis::pipe().atomic().incr(ACCOUNTS[0], 1).expire(ACCOUNTS[0], 86_400).exec(redis)
    } else {
        redis::cmd("EVAL").arg(RATE_LIMIT).arg(1).arg(ACCOUNTS[0]).exec(redis)
    }
}

fn connect(port: u16) -> RedisResult<Connection> {
    redis::Client::open(("127.0.0.1", port))?.get_connection()
}

/// Runs one thread per client, and returns their measurements and the sum of the accounts afterwards.
fn measure(
    port: u16,
    clients: u16,
    workload: Workload,
    duration: Duration,
    over: &AtomicBool,
) -> RedisResult<(Measured, i64)> {
    let client = |number: u16| -> RedisResult<Measured> {
        let (mut redis, mut rng) = (connect(port + number % 3)?, Rng::from_u64(number.into()));
        let (mut measured, mut stopwatch) = (Measured::new(""), Stopwatch::start(Duration::ZERO));
        let mut now = stopwatch.read(&mut measured);
        while now < duration && turns::check(over).is_ok() {
            let result = workload(&mut redis, &mut rng);
            let begun = std::mem::replace(&mut now, stopwatch.read(&mut measured));
            if result.is_ok() { measured.record(now - begun) } else { measured.failed += 1 }
        }
        Ok(measured)
    };
    let mut all = Measured::new("");
    thread::scope(|scope| {
        let threads: Vec<_> = (0..clients).map(|number| scope.spawn(move || client(number))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a client panicked").map(|part| all.add(&part)))
    })?;
    let balances: Vec<Option<i64>> = redis::cmd("MGET").arg(&ACCOUNTS).query(&mut connect(port)?)?;
    Ok((Measured { took: duration, ..all }, balances.into_iter().flatten().sum()))
}

/// Measures both workloads on a durable cluster, and prints the table.
pub(crate) fn run(dir: &Path, port: u16, duration: Duration) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    println!(
        "{}\n\n| workload | rate | p50 | p99 | errors | recovered locks |\n|---|---|---|---|---|---|",
        machine()
    );
    // The last element is what each request adds to the sum of the accounts.
    for (name, clients, workload, growth) in
        [("four accounts", 40, transfer as Workload, 0), ("one key", 384, rate_limit, 1)]
    {
        let daemons = Daemons::with_redis_ports(dir, "durable = true", port, over)?;
        let (measured, sum) =
            measure(port, clients, workload, duration, over).map_err(|error| error.to_string())?;
        turns::check(over)?;
        let (expected, errors) = (measured.done.cast_signed() * growth, measured.failed);
        if sum.abs_diff(expected) > errors {
            return Err(format!("{name}: the sum is {sum} instead of {expected}"));
        }
        let recovered = counter(&daemons.observer()?()?, "store.recoveries");
        let [rate, p50, p99] =
            [measured.rate(), measured.percentile(0.5), measured.percentile(0.99)].map(|it| it / 1e3);
        println!(
            "| {clients} clients, {name} | {rate:.1}k/s | {p50:.1} ms | {p99:.1} ms | {errors} | {recovered} |"
        );
    }
    Ok(())
}
