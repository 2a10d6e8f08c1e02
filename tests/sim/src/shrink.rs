//! Minimizes a failing seed.

use crate::check::Violation;
use crate::run::run;
use crate::scenario::Scenario;
use crate::scenario::options::{AtMost, Options, Size, faults};

/// Removes faults and reduces sizes as long as a seed still violates the same property. Returns the resulting options
/// and their violation.
pub fn shrink(seed: u64, options: &Options) -> Option<(Options, Violation)> {
    let mut options = Options { verbose: false, ..options.clone() };
    let mut violation = run(seed, &options).violation?;
    let property = violation.property;
    let mut try_out = |tried: Options, options: &mut Options| {
        let left = run(seed, &tried).violation.filter(|left| left.property == property);
        let fails = left.is_some();
        if let Some(left) = left {
            *options = tried;
            violation = left;
        }
        fails
    };
    for (size, smaller) in Size::ALL {
        for most in *smaller {
            let at_most = AtMost { size: *size, most: *most };
            let mut drawn = Scenario::draw(seed, &options);
            if !at_most.apply(&mut drawn) {
                break;
            }
            let mut tried = options.clone();
            tried.at_most.push(at_most);
            if try_out(tried, &mut options) {
                break;
            }
        }
    }
    for fault in faults() {
        let mut tried = options.clone();
        tried.without.push(fault.to_owned());
        try_out(tried, &mut options);
    }
    Some((options, violation))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Profile;

    #[test]
    fn size_limit_round_trips_through_text() {
        for (size, smaller) in Size::ALL {
            let at_most = AtMost { size: *size, most: smaller[0] };
            assert_eq!(at_most.to_string().parse(), Ok(at_most));
        }
        assert!("founders".parse::<AtMost>().is_err() && "daemons=3".parse::<AtMost>().is_err());
    }

    #[test]
    fn applying_a_size_limit_is_idempotent() {
        let mut drawn = Scenario::draw(3, &Options::default());
        for (size, _) in Size::ALL {
            let at_most = AtMost { size: *size, most: 1 };
            at_most.apply(&mut drawn);
            assert!(!at_most.apply(&mut drawn), "{size:?} still exceeds the limit");
        }
        assert_eq!((drawn.shape.founders, drawn.shape.degree, drawn.load.clients), (1, 1, 1));
    }

    #[test]
    fn replay_command_lists_all_non_default_options() {
        let options = Options {
            profile: Profile::Churn,
            without: vec!["loss".to_owned()],
            at_most: vec![AtMost { size: Size::Founders, most: 3 }],
            ..Options::default()
        };
        assert_eq!(options.replay(7), "haystack-sim --seed 7 --churn --at-most founders=3 --without loss");
    }
}
