//! The daemons' wall clocks.

use haystack_kit::Dice;

use super::admins::AdminAction;
use super::{MILLIS, Scenario};

pub(crate) const DAY_MS: i64 = 86_400_000;
/// The date at which a run begins, in January 2027.
pub(crate) const START_MS: i64 = 1_800_000_000_000;
/// A clock with several errors is set to the next one after this many nanoseconds.
const STEP_PERIOD: u64 = 1_700 * MILLIS;

/// What the daemons' wall clocks show.
#[derive(Clone, Debug, Default)]
pub(crate) struct WallClocks {
    /// How many milliseconds each correct clock is ahead, by host. All are within a second of each other.
    pub(crate) skews_ms: Vec<i64>,
    /// The hosts whose clocks are wrong, each with the errors that it cycles through.
    pub(crate) wrong: Vec<(usize, Vec<i64>)>,
    /// Whether the run ends with outages of the whole cluster.
    pub(crate) has_outages: bool,
}

impl WallClocks {
    pub(super) fn draw(seed: u64, scenario: &Scenario, has_outages: bool) -> Self {
        let dice = &mut Dice::new(seed, "wall clocks");
        let skew_max = dice.pick(&[0, 20, 900]).unwrap_or(0);
        let skews_ms = (0..scenario.shape.daemons()).map(|_| dice.range(0, skew_max).cast_signed()).collect();
        // One host must be a minority of each group's replicas, or else of the nodes, whose number churn may lower.
        let may_be_wrong = scenario.shape.founders >= 3
            && (scenario.shape.degree >= 3 || !scenario.churn)
            && scenario.admins.actions[AdminAction::Degree as usize] == 0;
        let wrong = (may_be_wrong && dice.chance(800_000)).then(|| {
            let host = dice.index(scenario.shape.founders);
            (host, (0..dice.range(1, 3)).map(|_| draw_error(dice)).collect())
        });
        Self { skews_ms, wrong: wrong.into_iter().collect(), has_outages }
    }

    /// By how many milliseconds the correct clocks differ at most.
    pub(crate) fn skew_ms(&self) -> u64 {
        self.skews_ms.iter().max().map_or(0, |ms| ms.unsigned_abs())
    }

    /// A host's wall clock at the virtual time `now`.
    pub(crate) fn unix_ms(&self, host: usize, now: u64) -> u64 {
        let errors = self.wrong.iter().find(|(at, _)| *at == host).map(|(_, errors)| errors);
        let error = errors.map_or(0, |errors| errors[(now / STEP_PERIOD) as usize % errors.len()]);
        (now / MILLIS).saturating_add_signed(START_MS + self.skews_ms.get(host).unwrap_or(&0) + error)
    }
}

/// How many milliseconds a wrong clock is ahead. It may also show 1970.
pub(crate) fn draw_error(dice: &mut Dice) -> i64 {
    let amount = dice.magnitude(2_000, 30 * DAY_MS.unsigned_abs()).cast_signed();
    dice.pick(&[amount, amount, -amount, -amount, -START_MS, 0]).unwrap_or(0)
}
