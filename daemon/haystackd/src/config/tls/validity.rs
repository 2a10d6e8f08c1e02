//! Decides when a certificate needs attention. The log, `status` and the alert all follow this rule.

use std::time::{Duration, SystemTime};

use haystack_wire::message::health::{Concern, Finding};

/// The longest time before its expiry for which a certificate is reported.
const NOTICE_MAX: Duration = Duration::from_hours(14 * 24);
/// A short-lived certificate is reported only in the last quarter of its lifetime. Automatic renewal is commonly due while
/// a third is left, so it has failed by then.
const LIFETIME_PER_NOTICE: u32 = 4;

/// The finding that a certificate for the time from `start` to `end` is invalid, or that its renewal is late.
pub(super) fn judge_period(start: SystemTime, end: SystemTime, now: SystemTime) -> Option<Finding> {
    let (Ok(age), Ok(left)) = (now.duration_since(start), end.duration_since(now)) else {
        return Some(Finding::of(Concern::CertificateInvalid));
    };
    let notice = NOTICE_MAX.min((age + left) / LIFETIME_PER_NOTICE);
    (left < notice).then_some(Finding { concern: Concern::CertificateExpiring, amount: left.as_secs() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_reported_in_the_last_quarter_of_its_lifetime_and_for_at_most_14_days() {
        let at = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_hours(hours);
        let start = 1000;
        for (lifetime, notice) in [(24, 6), (6 * 24, 36), (90 * 24, 14 * 24), (825 * 24, 14 * 24)] {
            let end = start + lifetime;
            let concern = |now| judge_period(at(start), at(end), at(now)).map(|finding| finding.concern);
            assert_eq!([start, end - notice].map(concern), [None; 2], "{lifetime} h");
            assert_eq!([end - notice + 1, end].map(concern), [Some(Concern::CertificateExpiring); 2]);
            assert_eq!([start - 1, end + 1].map(concern), [Some(Concern::CertificateInvalid); 2]);
        }
    }
}
