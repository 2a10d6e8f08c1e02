//! Counts the Redis connections that have logged in with each password.

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client::Connection;
use haystack_client::core::data::{self, Answer, Request};
use haystack_password::Credential;
use haystack_status::View;
use haystack_wire::message::inspection::{Control, Findings, Question};
use haystack_wire::message::shared::User;

use crate::output::count;

/// A revocation may be urgent, so it does not wait long for a silent node.
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Logins {
    /// The connections by `NAME HASH`.
    counts: BTreeMap<String, u64>,
    /// The nodes that did not answer.
    uncounted: Vec<String>,
}

impl Logins {
    /// Asks all nodes at once.
    pub(super) fn gather(connection: &mut Connection, view: &View) -> Self {
        let question = Question::Redis(Control::CountLogins.into());
        let timeout = connection.timeout();
        connection.set_timeout(timeout.min(TIMEOUT));
        let mut logins = Self::default();
        let mut pending = BTreeMap::new();
        for row in view.members().filter(|row| !view.is_superseded(row)) {
            let submit = |node| {
                let inspect = data::Control::Inspect(node, Box::new(question.clone()));
                connection.submit_request(Request::Admin(view.admin_target(), inspect)).ok()
            };
            match row.node.filter(|_| row.reported).and_then(submit) {
                Some(op) => drop(pending.insert(op, row.name.clone())),
                None => logins.uncounted.push(row.name.clone()),
            }
        }
        // Each question ends by its own timeout, which is shorter than this wait.
        while let Ok(Some(done)) = connection.completion(2 * TIMEOUT) {
            match done.outcome.and_then(Answer::into_findings) {
                Ok(Findings::Share(share)) => logins.add(&String::from_utf8_lossy(&share.lines)),
                Ok(Findings::Absent) => {}
                _ => continue,
            }
            pending.remove(&done.op);
        }
        connection.set_timeout(timeout);
        logins.uncounted.extend(pending.into_values());
        logins
    }

    fn add(&mut self, lines: &str) {
        for (login, count) in lines.lines().filter_map(|line| line.rsplit_once(' ')) {
            *self.counts.entry(login.to_owned()).or_default() += count.parse().unwrap_or(0);
        }
    }

    /// The connections of a user that have logged in with the password of this hash. Each daemon has its own hash of the
    /// hosts' password, so that one gets all connections that have used none of the user's other passwords.
    pub(super) fn of(&self, user: &User, hash: &str) -> u64 {
        let is_of_host = hash.parse().is_ok_and(|it: Credential| it.is_of_host());
        let matches =
            |used: &str| used == hash || is_of_host && !user.hashes.iter().any(|other| other == used);
        let is_counted = |login: &str| {
            login.split_once(' ').is_some_and(|(name, used)| name == user.name && matches(used))
        };
        self.counts.iter().filter(|(login, _)| is_counted(login)).map(|(_, count)| count).sum()
    }

    /// Whether every node has reported its connections.
    pub(super) fn is_complete(&self) -> bool {
        self.uncounted.is_empty()
    }

    /// What the counts leave out, to end a sentence.
    pub(super) fn caveat(&self) -> String {
        if self.is_complete() {
            String::new()
        } else {
            format!(", not counting those to {}", self.uncounted.join(", "))
        }
    }

    /// Says how many connections the revocation of these passwords is going to close, if it may close any.
    pub(super) fn describe(&self, user: &User, hashes: &[&String]) -> Option<String> {
        let total = hashes.iter().map(|hash| self.of(user, hash)).sum();
        let verb = if total == 1 { "uses" } else { "use" };
        let what = if hashes.len() == 1 { "the password that is" } else { "the passwords that are" };
        (total > 0 || !self.is_complete()).then(|| {
            format!("{} still {verb} {what} being revoked{}", count(total, "connection"), self.caveat())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_mentions_connections_only_if_it_may_close_some() {
        let user = User { name: "web".to_owned(), hashes: vec!["H1".into(), "H2".into()], ..User::default() };
        let mut logins = Logins::default();
        logins.add("web H2 3");
        let describe = |logins: &Logins, index: usize| logins.describe(&user, &[&user.hashes[index]]);
        assert_eq!(describe(&logins, 0), None);
        assert!(describe(&logins, 1).unwrap().starts_with("3 connections still use"));
        logins.uncounted.push("n3".to_owned());
        assert!(describe(&logins, 0).unwrap().ends_with("not counting those to n3"));
    }
}
