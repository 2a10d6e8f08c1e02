//! The workload of `haystackctl register`. A service stays registered while further copies of it start and fail, and its key
//! is gone once it has withdrawn.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_client::core::data::{Registration, Standing};

use super::Workload::Locks;
use super::expiry;
use super::io::{Driver, Io};
use crate::check::excuses::Excuses;
use crate::check::{Check, Violation, ensure};
use crate::scenario::{MILLIS, SECONDS};

/// So long that the next renewal would restore a key too late.
const TTL: u64 = 6 * SECONDS;
/// How long a healthy cluster may lack the key of a living service.
const ABSENCE_MAX: u64 = SECONDS;

pub(crate) fn key(number: u64) -> Bytes {
    format!("x/{number}").into()
}

/// Makes a registration's first attempt.
pub(crate) async fn start(io: &mut Io, key: &Bytes, ttl: u64) -> Driver<Registration> {
    let mut driver = Driver::new(Registration::new(key.clone(), "address".into(), Duration::from_nanos(ttl)));
    while *driver.machine.standing() == Standing::Starting {
        driver.step(io, u64::MAX).await;
    }
    driver
}

/// Returns whether the withdrawal was confirmed.
async fn withdraw(io: &mut Io, mut driver: Driver<Registration>) -> bool {
    driver.machine.withdraw();
    loop {
        if let Standing::Withdrawn(is_confirmed) = driver.machine.standing() {
            return *is_confirmed;
        }
        driver.step(io, u64::MAX).await;
    }
}

/// Whether a key exists, if a read succeeds.
async fn exists(io: &mut Io, key: &Bytes) -> Result<Option<bool>, Violation> {
    let outcome = io.run(Locks, expiry::read(key)).await?;
    Ok(outcome.then().is_some().then(|| outcome.items().flatten().count() > 0))
}

/// Keeps a client host's service registered until the end of the run.
pub(super) async fn serve(mut io: Io, host: usize) -> Check {
    if io.think().await {
        let mut driver = start(&mut io, &key(host as u64), TTL).await;
        while io.is_active() {
            let until = io.now() + 200 * MILLIS;
            driver.step(&mut io, until).await;
        }
        withdraw(&mut io, driver).await;
    }
    Ok(())
}

/// Starts copies of that service, and of others, which end at once.
pub(super) async fn start_again(mut io: Io, host: usize) -> Check {
    while io.think().await {
        let pause = io.dice.below(SECONDS);
        io.sleep(pause).await;
        let is_copy = io.dice.coin();
        let key = key(if is_copy { host as u64 } else { u64::MAX - io.unique() });
        let driver = start(&mut io, &key, TTL).await;
        if !withdraw(&mut io, driver).await {
            continue;
        }
        io.count("registrations_withdrawn");
        if !is_copy {
            ensure!(exists(&mut io, &key).await? != Some(true), Lock, "{key:?} has outlived its withdrawal");
            continue;
        }
        // A full store may refuse the key.
        let mut absence = io.now()..io.now();
        while !io.mix.is_short_of_memory && absence.end <= absence.start + ABSENCE_MAX {
            let sent = io.now();
            if exists(&mut io, &key).await? != Some(false) || !io.is_active() {
                break;
            }
            absence.end = sent;
            io.sleep(100 * MILLIS).await;
        }
        io.observed().absences.push(absence);
    }
    Ok(())
}

pub(super) fn check(absences: &[Range<u64>], excuses: &Excuses) -> Check {
    for absence in absences.iter().filter(|it| it.end > it.start + ABSENCE_MAX) {
        let is_excused = excuses.has_fault(absence) || excuses.has_reconfiguration(absence);
        ensure!(is_excused, Lock, "a living service was unregistered during {absence:?}");
    }
    Ok(())
}
