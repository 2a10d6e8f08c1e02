//! Records the users' administrative and flushing commands (docs/security.md#audit-trail).

use bytes::Bytes;
use haystack_wire::message::actions::{ACTIONS_LIMIT, Action};

use super::Session;

/// Whether a word needs no quotes. The actor follows `by` in `haystackctl events`, and `actor:` in the log.
fn is_plain(word: &str) -> bool {
    word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@:[]".contains(c))
        && word.ends_with(|c| c != ':')
        && word != "by"
}

impl Session {
    /// Records a command that has passed all checks and is about to run. The description must hold no secret.
    #[cold]
    pub(crate) fn record_action(&self, description: &str) {
        let actor = format!("user {}", self.user.as_ref().map_or("default", |user| &user.name));
        let mut actions = self.actions.write();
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
    pub(crate) fn record_command(&self, words: &[Bytes]) {
        let word = |(at, word): (usize, &Bytes)| {
            let text = String::from_utf8_lossy(&word[..word.len().min(64)]);
            match at {
                _ if !is_plain(&text) => format!("{text:?}"),
                0 | 1 => text.to_ascii_uppercase(),
                _ => text.into_owned(),
            }
        };
        self.record_action(&Vec::from_iter(words.iter().enumerate().take(16).map(word)).join(" "));
    }

    /// Records `FLUSHALL` or `FLUSHDB`.
    pub(crate) fn record_flush(&self, command: &str) {
        match command {
            "flushall" => self.record_action("FLUSHALL"),
            _ => self.record_action(&format!("FLUSHDB in database {}", self.database.number())),
        }
    }
}
