//! What a run tells the cluster about its host. Each function gives the next ledger.

use std::net::IpAddr;
use std::path::Path;

use haystack_client::NodeId;
use haystack_input::routes::is_local;
use haystack_wire::message::ledger::{
    FailedRun, HostReport, Ledger, NOTE_LIMIT, RECORDS_LIMIT, Record, Schedule,
};

use crate::backup_settings::Settings;
use crate::commands::status::View;
use crate::failure::Failure;
use crate::{instances, state_dir};

/// The machine of this run. It has no name unless it has a node.
#[derive(Default)]
pub(super) struct Host {
    name: String,
    /// Its first node, if that is durable.
    node: Option<NodeId>,
}

impl Host {
    pub(super) fn with_config(dir: &Path, view: &View) -> Self {
        let stored = instances::state_dirs(dir).first().and_then(|dir| state_dir::node(dir));
        // A daemon's flags may name another state directory than its config does.
        let by_address = || {
            let is_own = |ip: IpAddr| !ip.is_loopback() && is_local(ip);
            let row = view.members().find(|row| is_own(row.addr.ip()))?;
            let node = row.node?;
            (!instances::configs(dir).is_empty()).then(|| (row.name.clone(), node))
        };
        let Some((name, node)) = stored.or_else(by_address) else { return Self::default() };
        Self {
            name: view.known_name(node).map_or(name, str::to_owned),
            node: Some(node).filter(NodeId::is_durable),
        }
    }

    /// Reports this host's settings and which of its backups are still there, and forgets the hosts that are no `members`.
    pub(super) fn begin(
        &self,
        ledger: &Ledger,
        settings: Result<&Settings, &Failure>,
        members: &[&str],
        now: u64,
    ) -> Ledger {
        let mut next = ledger.clone();
        let earlier = ledger.hosts.iter().find(|report| report.host == self.name);
        let host = self.name.clone();
        // More likely a mistyped path than a machine that is meant to take backups.
        if settings.is_err() && self.name.is_empty() && earlier.is_none() {
            return next;
        }
        let report = match settings {
            Ok(settings) => HostReport {
                host,
                schedule: settings.schedule,
                has_copy: !settings.copy.is_empty(),
                problem: String::new(),
            },
            // A typo must not turn off the schedule, and with it the warnings.
            Err(failure) => HostReport {
                host,
                schedule: earlier.map_or(Some(Schedule::DEFAULT), |it| it.schedule),
                has_copy: earlier.is_some_and(|it| it.has_copy),
                problem: note(&failure.message),
            },
        };
        let earlier_problem = earlier.map_or("", |it| &it.problem);
        if report.problem != earlier_problem {
            next.failure.take_if(|failure| failure.message == earlier_problem);
            next.failure = settings.err().map(|failure| self.failed(failure, now)).or(next.failure);
        }
        next.has_had_copy |= report.has_copy;
        next.hosts.retain(|it| it.host != self.name);
        let (kept, others): (Vec<_>, Vec<_>) =
            next.hosts.into_iter().partition(|it| members.contains(&it.host.as_str()));
        next.hosts = kept;
        next.hosts.push(report);
        // The schedule must outlast the only host that followed it, or backups would end without a warning.
        if next.hosts.iter().all(|it| it.schedule.is_none()) {
            next.hosts.extend(others.into_iter().find(|it| it.schedule.is_some()));
        }
        next.hosts.sort_by(|a, b| a.host.cmp(&b.host));
        for record in next.records.iter_mut().filter(|record| record.host == self.name) {
            record.is_present = Path::new(&record.path).join(crate::backup_folder::DATA).exists();
            record.node = self.node;
        }
        next
    }

    /// Whether this host still has a backup that is newer than the good one from `good_ms`, and was not copied. One
    /// with a date in the future does not count: no new backup could supersede it, so every run would take another.
    pub(super) fn has_uncopied(&self, ledger: &Ledger, good_ms: u64, now_ms: u64) -> bool {
        let mut newer = ledger.records.iter().filter(|it| good_ms < it.began_ms && it.began_ms <= now_ms);
        newer.any(|record| record.host == self.name && record.is_present && !record.is_copied)
    }

    /// A backup that this run has verified.
    pub(super) fn record(&self, began_ms: u64, path: &Path, is_copied: bool) -> Record {
        let path = path.to_string_lossy().into_owned();
        Record { began_ms, host: self.name.clone(), node: self.node, path, is_copied, is_present: true }
    }

    pub(super) fn failed(&self, failure: &Failure, now: u64) -> FailedRun {
        FailedRun { at_ms: now, host: self.name.clone(), message: note(&failure.message) }
    }
}

/// Adds the outcome of a run. A good backup that `counts` makes up for earlier failures.
pub(super) fn end(
    ledger: &Ledger,
    record: Option<&Record>,
    failure: Option<&FailedRun>,
    counts: bool,
) -> Ledger {
    let mut next = ledger.clone();
    if let Some(record) = record {
        next.records.retain(|other| (other.began_ms, &other.host) != (record.began_ms, &record.host));
        let at = next.records.partition_point(|other| other.began_ms > record.began_ms);
        next.records.insert(at, record.clone());
        if next.records.len() > RECORDS_LIMIT {
            // However long the copies keep failing, the last one that has succeeded stays known.
            let last_copied = next.records.iter().position(|record| record.is_copied);
            next.records.remove(RECORDS_LIMIT - usize::from(last_copied == Some(RECORDS_LIMIT)));
        }
    }
    next.failure = failure.cloned().or(next.failure.filter(|_| !counts));
    next
}

/// As much of a message as the ledger holds, so that an unchanged one compares as equal.
fn note(message: &str) -> String {
    message[..message.floor_char_boundary(NOTE_LIMIT)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str) -> Host {
        Host { name: name.to_owned(), node: None }
    }

    fn settings(copy: &[&str]) -> Settings {
        let copy = copy.iter().map(|word| (*word).to_owned()).collect();
        Settings {
            schedule: Some(Schedule::DEFAULT),
            dir: "/".into(),
            keep: 1,
            copy,
            is_inherited: false,
            includes_caches: true,
            names_caches: false,
        }
    }

    #[test]
    fn the_need_for_a_copy_outlasts_the_host_that_had_the_command() {
        let first = host("n1").begin(&Ledger::default(), Ok(&settings(&["cp"])), &["n1", "n2"], 1);
        let later = host("n2").begin(&first, Ok(&settings(&[])), &["n2"], 2);
        assert_eq!((later.has_had_copy, later.hosts.len(), later.hosts[0].has_copy), (true, 1, false));
    }

    #[test]
    fn a_machine_that_is_no_member_is_remembered_only_while_no_member_takes_backups() {
        let never = Settings { schedule: None, ..settings(&[]) };
        for gone in ["n1", ""] {
            let first = host(gone).begin(&Ledger::default(), Ok(&settings(&[])), &["n1", "n2"], 1);
            let hosts = |own| host("n2").begin(&first, Ok(own), &["n2"], 2).hosts.len();
            assert_eq!([hosts(&never), hosts(&settings(&[]))], [2, 1]);
        }
        let mistyped = host("").begin(&Ledger::default(), Err(&Failure::usage("no such file")), &[], 1);
        assert_eq!(mistyped, Ledger::default());
    }

    #[test]
    fn a_backup_that_is_copied_late_keeps_its_place_in_the_order() {
        let add =
            |ledger, time| end(&ledger, Some(&host("n1").record(time, Path::new("/b"), true)), None, true);
        let records = [1, 2, 1].into_iter().fold(Ledger::default(), add).records;
        assert_eq!(Vec::from_iter(records.iter().map(|record| record.began_ms)), [2, 1]);
    }

    #[test]
    fn a_typo_is_one_failure_keeps_the_schedule_and_ends_with_its_correction() {
        let typo = Failure::usage("x".repeat(2 * NOTE_LIMIT));
        let broken = host("n1").begin(&Ledger::default(), Err(&typo), &[], 1);
        assert_eq!((broken.hosts[0].schedule, broken.failure.is_some()), (Some(Schedule::DEFAULT), true));
        assert_eq!(host("n1").begin(&broken, Err(&typo), &[], 2), broken);
        assert_eq!(host("n1").begin(&broken, Ok(&settings(&[])), &[], 3).failure, None);
    }

    #[test]
    fn only_an_own_backup_between_the_good_one_and_now_awaits_its_copy() {
        let ledger =
            end(&Ledger::default(), Some(&host("n1").record(20, Path::new("/b"), false)), None, false);
        assert!(host("n1").has_uncopied(&ledger, 10, 30));
        assert!(!host("n2").has_uncopied(&ledger, 10, 30));
        assert!(!host("n1").has_uncopied(&ledger, 25, 30));
        assert!(!host("n1").has_uncopied(&ledger, 10, 15));
    }

    #[test]
    fn the_ledger_is_bounded_and_keeps_the_last_copied_backup() {
        let add = |ledger, time| {
            end(&ledger, Some(&host("n1").record(time, Path::new("/b"), time == 1)), None, false)
        };
        let records = (0..200).fold(Ledger::default(), add).records;
        assert_eq!(
            (records.len(), records[0].began_ms, records[RECORDS_LIMIT - 1].began_ms),
            (RECORDS_LIMIT, 199, 1)
        );
    }
}
