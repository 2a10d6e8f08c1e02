//! Turns symptoms into a verdict that changes rarely.
//!
//! A node is impaired until 3 s after its symptom has ended. It is then recovering for a *probation* of 90 s, or unstable
//! if the impairment was a relapse within an hour. A relapse after a completed probation makes the next one four times as
//! long, up to an hour.
//!
//! After the symptom `processor`, the probation lasts for as long as most peers can get twice as much processor time, and
//! `status` keeps reporting that cause. A restart ends a probation.

use std::time::Duration;

use haystack_instrument::mutation::{Mutations, mutated};
use haystack_wire::Instant;
use haystack_wire::message::health::{Concern, Finding, Fitness};

/// The consecutive ticks with a symptom that make a node impaired. The peers' signs arrive meanwhile, in case the same
/// has happened to them. Ticks, unlike seconds, do not pass during a pause.
const CONFIRMATION_TICKS: u32 = 15;
/// The same for pauses, between which a process may run only briefly.
const PAUSE_CONFIRMATION_TICKS: u32 = 3;
/// The consecutive ticks without a symptom that end an impairment.
const RECOVERY_TICKS: u32 = 30;
/// How long a node is recovering. The time grows by the factor whenever the node relapses after it has ended.
const PROBATION_MIN: Duration = Duration::from_secs(90);
const PROBATION_FACTOR: u32 = 4;
const PROBATION_MAX: Duration = Duration::from_secs(3600);
/// An impairment that begins within this time after a probation is a relapse.
const RELAPSE_WITHIN: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct Verdict {
    fitness: Fitness,
    /// The symptom of the latest impairment.
    cause: Option<Finding>,
    /// The consecutive ticks that have contradicted `fitness`.
    ticks: u32,
    is_relapse: bool,
    /// Whether a probation cannot end, because the cause persists without a symptom.
    is_held: bool,
    probation: Duration,
    /// The end of the latest probation.
    until: Option<Instant>,
    mutations: Mutations,
}

impl Verdict {
    pub(super) fn new(mutations: Mutations) -> Self {
        Self { probation: PROBATION_MIN, mutations, ..Self::default() }
    }

    pub(super) const fn fitness(&self) -> Fitness {
        self.fitness
    }

    pub(super) fn finding(&self, now: Instant) -> Option<Finding> {
        let amount = self.until.map_or(0, |until| until.saturating_since(now).as_secs());
        match self.fitness {
            Fitness::Fit => None,
            _ if self.is_held => self.cause,
            Fitness::Recovering => Some(Finding { concern: Concern::Recovering, amount }),
            Fitness::Unstable => Some(Finding { concern: Concern::Unstable, amount }),
            Fitness::Impaired => self.cause,
        }
    }

    /// Takes the symptom of one tick, if there is any.
    pub(super) fn observe(&mut self, now: Instant, symptom: Option<Finding>, has_weaker_processor: bool) {
        let is_impaired = self.fitness == Fitness::Impaired;
        // Without its roles, the node needs less processor time. That is no sign that it could bear them again.
        self.is_held = has_weaker_processor && self.cause.is_some_and(|it| it.concern == Concern::Processor);
        self.ticks = if symptom.is_some() == is_impaired { 0 } else { self.ticks + 1 };
        match symptom {
            Some(_) if is_impaired => self.cause = symptom,
            Some(Finding { concern: Concern::Pauses, .. }) if self.ticks >= PAUSE_CONFIRMATION_TICKS => {
                self.impair(now, symptom)
            }
            Some(_) if self.ticks >= CONFIRMATION_TICKS => self.impair(now, symptom),
            Some(_) => {}
            None if is_impaired => {
                if self.ticks >= RECOVERY_TICKS {
                    self.ticks = 0;
                    self.fitness = if self.is_relapse { Fitness::Unstable } else { Fitness::Recovering };
                    self.until = Some(now + self.probation);
                }
            }
            None if self.fitness == Fitness::Fit => {}
            None if self.is_held && !mutated!(self, ProbationSkipped) => {
                self.until = Some(now + self.probation)
            }
            None if self.until.is_some_and(|until| now < until) && !mutated!(self, ProbationSkipped) => {}
            None => self.fitness = Fitness::Fit,
        }
    }

    fn impair(&mut self, now: Instant, cause: Option<Finding>) {
        self.is_relapse = self.until.is_some_and(|until| now < until + RELAPSE_WITHIN);
        if !self.is_relapse {
            self.probation = PROBATION_MIN;
        } else if self.fitness == Fitness::Fit {
            self.probation = (self.probation * PROBATION_FACTOR).min(PROBATION_MAX);
        }
        self.fitness = Fitness::Impaired;
        self.cause = cause;
        self.ticks = 0;
    }
}
