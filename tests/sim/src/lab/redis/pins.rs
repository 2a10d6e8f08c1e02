//! Reads of pinned versions see one instant.

use haystack_core::mutation::Mutations;

use super::progress::run_clients;
use super::{connect, scenario};
use crate::check::Check;
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::rings::{self, RINGS};
use crate::scenario::MILLIS;

/// Clients read three lists. One rotates all the time, and now and then exchanges an element with another.
pub(crate) fn reads_of_rotating_lists(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(seed, 8, mutations), mutations)?;
    for (at, ring) in RINGS.into_iter().enumerate() {
        connect(&mut sim, at, move |mut io| async move { rings::fill(&mut io, ring).await });
    }
    await_gateways(&mut sim, "the first writes")?;
    connect(&mut sim, 0, |mut io| async move {
        while io.think().await {
            rings::rotate(&mut io, RINGS[0], RINGS[0]).await?;
        }
        Ok(())
    });
    connect(&mut sim, 1, |mut io| async move {
        let mut rings = RINGS;
        while io.sleep(50 * MILLIS).await {
            io.dice.shuffle(&mut rings);
            rings::rotate(&mut io, rings[0], rings[1]).await?;
        }
        Ok(())
    });
    for at in 0..3 {
        connect(&mut sim, at, |mut io| async move {
            while io.think().await {
                rings::read(&mut io).await?;
            }
            Ok(())
        });
    }
    run_clients(&mut sim)
}
