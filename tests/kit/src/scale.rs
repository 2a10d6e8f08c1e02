//! The size of tests that repeat a random experiment.

use std::env::{self, VarError};

const VARIABLE: &str = "HAYSTACK_TEST_SCALE";
/// Small enough that such a test takes about a second without optimization.
const DEFAULT_PERCENT: u64 = 5;

/// How many of its `full` number of seeds, cases or rounds a test runs, which is at least one. `HAYSTACK_TEST_SCALE` gives
/// the share in percent, and may exceed 100.
pub fn scaled<N: TryFrom<u64> + TryInto<u64>>(full: N) -> N {
    let percent = percent(env::var(VARIABLE)).unwrap_or_else(|problem| panic!("{problem}"));
    let count = full.try_into().ok().and_then(|full| share(full, percent)?.try_into().ok());
    count.unwrap_or_else(|| panic!("{VARIABLE}={percent} makes a count overflow; lower it"))
}

fn percent(setting: Result<String, VarError>) -> Result<u64, String> {
    if setting == Err(VarError::NotPresent) {
        return Ok(DEFAULT_PERCENT);
    }
    let text = setting.unwrap_or_default();
    let percent = text.parse().ok().filter(|percent| *percent > 0);
    percent.ok_or(format!("{VARIABLE} is `{text}`; set it to a whole number of percent, such as 100"))
}

fn share(full: u64, percent: u64) -> Option<u64> {
    Some(full.checked_mul(percent)?.div_ceil(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_rounds_up_so_that_no_test_is_empty() {
        assert_eq!([1, 5, 100, 250].map(|percent| share(12, percent)), [1, 1, 12, 30].map(Some));
        assert_eq!(share(u64::MAX, 2), None);
    }

    #[test]
    fn scale_must_be_a_positive_number() {
        assert_eq!(percent(Err(VarError::NotPresent)), Ok(DEFAULT_PERCENT));
        assert_eq!(percent(Ok("100".into())), Ok(100));
        for text in ["", "0", "-1", "0.5", "100%", "full"] {
            assert!(percent(Ok(text.into())).is_err_and(|problem| problem.contains(VARIABLE)), "{text}");
        }
    }
}
