//! Compares what the cluster serves after a boot with everything that it had acknowledged before.

use std::collections::BTreeMap;
use std::fmt;

use crate::event::{Event, Write};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    Lost { key: usize, acknowledged: Write, found: Option<Write> },
    AppliedTwice { key: usize, acknowledged: Write, found: Write },
    Other(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost { key, acknowledged, found } => {
                write!(f, "key {key} lost {acknowledged:?}; it now has {found:?}")
            }
            Self::AppliedTwice { key, acknowledged, found } => {
                write!(f, "key {key} applied {acknowledged:?} again, as {found:?}")
            }
            Self::Other(what) => f.write_str(what),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Checker {
    /// The newest write of each key that was acknowledged, or returned by a read.
    newest: BTreeMap<usize, Write>,
    /// Each daemon's node ID, recorded when it first reports a fully replicated cluster. The ID may change before the
    /// bootstrap, but not afterwards.
    ids: BTreeMap<String, String>,
}

impl Checker {
    pub(crate) fn check(&mut self, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Found(key, found) => self.observe(*key, *found),
            Event::Acknowledged(key, write) => self.observe(*key, Some(*write)),
            Event::Report(report) => match self.ids.get(&report.name) {
                Some(id) if *id != report.id => Err(Violation::Other(format!(
                    "{} changed its id from {id} to {}",
                    report.name, report.id
                ))),
                None if report.is_whole => {
                    self.ids.insert(report.name.clone(), report.id.clone());
                    Ok(())
                }
                _ => Ok(()),
            },
            Event::Violation(what) => Err(Violation::Other(what.clone())),
            Event::Started | Event::Serving | Event::Log(_) => Ok(()),
        }
    }

    /// Checks a key's observed write against the newest known one. A newer write is allowed, since a power cut can lose
    /// the report of a completed write.
    fn observe(&mut self, key: usize, found: Option<Write>) -> Result<(), Violation> {
        match (self.newest.get(&key).copied(), found) {
            (Some(acknowledged), Some(found))
                if found.number == acknowledged.number && found != acknowledged =>
            {
                Err(Violation::AppliedTwice { key, acknowledged, found })
            }
            (Some(acknowledged), _) if found != Some(acknowledged) && !follows(found, acknowledged) => {
                Err(Violation::Lost { key, acknowledged, found })
            }
            _ => {
                self.newest.extend(found.map(|found| (key, found)));
                Ok(())
            }
        }
    }
}

fn follows(later: Option<Write>, earlier: Write) -> bool {
    later.is_some_and(|later| later.number > earlier.number && later.index > earlier.index)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::event::Report;

    #[test]
    fn checker_rejects_a_key_that_reverts_to_an_older_write() {
        let write = |number, index| Write { number, index };
        let after_cut = |found| {
            let mut checker = Checker::default();
            checker.check(&Event::Acknowledged(1, write(5, 50))).unwrap();
            checker.check(&Event::Found(1, found))
        };
        assert_eq!(after_cut(Some(write(5, 50))), Ok(()));
        assert_eq!(after_cut(Some(write(6, 51))), Ok(()));
        for found in [None, Some(write(4, 40)), Some(write(4, 60)), Some(write(6, 50))] {
            assert_matches!(after_cut(found), Err(Violation::Lost { .. }), "{found:?}");
        }
        assert_matches!(after_cut(Some(write(5, 51))), Err(Violation::AppliedTwice { .. }));
    }

    #[test]
    fn checker_allows_a_node_id_to_change_only_before_bootstrap() {
        let report =
            |id: &str, is_whole| Event::Report(Report { id: id.into(), is_whole, ..Report::default() });
        let mut checker = Checker::default();
        for event in [report("a", false), report("b", true), report("b", false)] {
            checker.check(&event).unwrap();
        }
        checker.check(&report("c", false)).unwrap_err();
    }
}
