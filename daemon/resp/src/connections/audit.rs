//! What the operator can learn about the users' conduct: their administrative and flushing commands, and the passwords that
//! their connections use (docs/security.md#audit-trail).

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::message::actions::{ACTIONS_LIMIT, Action};
use haystack_wire::message::inspection::Share;

use super::pool::Pool;
use super::session::Session;
use super::shared::Shared;
use crate::commands::script::Call;

impl Pool {
    /// The actions since the last call, oldest first.
    pub fn take_actions(&self) -> Vec<Action> {
        std::mem::take(&mut self.actions.write())
    }

    /// The answer to [`RedisCommand::PASSWORDS`](haystack_wire::message::inspection::RedisCommand::PASSWORDS).
    pub(super) fn count_passwords(&self) -> Share {
        let clients = Vec::from_iter(self.clients.read().values().cloned());
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for user in clients.iter().filter_map(|client| client.profile.read().login.clone()) {
            *counts.entry(format!("{} {}", user.name, user.credential)).or_default() += 1;
        }
        let lines: String = counts.iter().map(|(login, count)| format!("{login} {count}\n")).collect();
        Share { lines: lines.into(), ..Share::default() }
    }
}

impl Session {
    /// Records a command that has passed all checks and is about to run. The description must hold no secret.
    #[cold]
    pub(super) fn record_action(&self, shared: &Shared, description: &str) {
        let actor = format!("user {}", self.user.as_ref().map_or("default", |user| &user.name));
        let mut actions = shared.pool.actions.write();
        let description = if actions.len() == ACTIONS_LIMIT - 1 {
            "more commands than can be recorded"
        } else {
            description
        };
        let action = Action::new(actor, self.client.addresses.1, description);
        if actions.len() < ACTIONS_LIMIT && !actions.contains(&action) {
            actions.push(action);
        }
    }

    /// Records a command whose arguments are no secret, with all its words.
    pub(super) fn record_command(&self, shared: &Shared, words: &[Bytes]) {
        let word = |(at, word): (usize, &Bytes)| {
            let text = String::from_utf8_lossy(&word[..word.len().min(64)]);
            if at < 2 { text.to_ascii_uppercase() } else { text.into_owned() }
        };
        self.record_action(shared, &Vec::from_iter(words.iter().enumerate().take(16).map(word)).join(" "));
    }

    /// Records `FLUSHALL` or `FLUSHDB`.
    pub(super) fn record_flush(&self, shared: &Shared, command: &str) {
        match command {
            "flushall" => self.record_action(shared, "FLUSHALL"),
            _ => self.record_action(shared, &format!("FLUSHDB in database {}", self.database.number())),
        }
    }

    /// Records the call of a script that may flush.
    pub(super) fn record_script(&self, shared: &mut Shared, call: &Call) {
        let may_flush = self.user.as_ref().is_some_and(|user| user.rights.admin && user.rights.write);
        if may_flush && !call.scope.is_read_only && shared.flushing_scripts.contains(call) {
            self.record_action(shared, "EVAL of a script that names FLUSHALL or FLUSHDB");
        }
    }
}
