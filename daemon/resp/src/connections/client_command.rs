//! The `CLIENT` command.

use bytes::Bytes;

use super::library::Library;
use super::session::Session;
use super::shared::Shared;
use crate::commands::pubsub::TopicKind;
use crate::limits::NAME_BYTES_MAX;
use crate::protocol::limit::Limit;
use crate::protocol::reply::{OK, Reply, SYNTAX, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

/// Validates the name of a connection or a client library.
pub(super) fn label(word: &[u8], what: &str) -> Result<String, Reply> {
    if word.len() > NAME_BYTES_MAX {
        return Err(
            Limit::NameSize.error(format!("ERR {what} cannot be longer than {NAME_BYTES_MAX} bytes."))
        );
    }
    if !word.iter().all(u8::is_ascii_graphic) {
        return Err(Reply::error(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        )));
    }
    Ok(String::from_utf8_lossy(word).into_owned())
}

impl Session {
    /// Shows the session's state to the other connections.
    pub(super) fn publish_profile(&self) {
        let mut profile = self.client.profile.write();
        profile.name.clone_from(&self.name);
        self.user.as_ref().map_or("", |user| &user.name).clone_into(&mut profile.user);
        profile.login.clone_from(&self.user);
        profile.library.clone_from(&self.library_info);
        profile.database = self.database;
        profile.protocol = self.protocol_number();
        profile.subscriptions = [TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard]
            .map(|kind| self.subscriber.count(kind));
        profile.queued = self.multi().map(|multi| multi.queued.len());
        profile.redirect = self.redirect();
        profile.tracking.clear();
        profile.tracking.extend(self.tracked.iter().flat_map(|tracked| tracked.flags()));
    }

    pub(super) fn client(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Reply> {
        // Earlier commands of the same transaction may have changed the session.
        self.publish_profile();
        if let Some(reply) = self.run_here(shared, words)? {
            return Ok(reply);
        }
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"id", []) => return Ok(Reply::Integer(self.client.number.cast_signed())),
            (b"getname", []) if self.name.is_empty() => return Ok(Reply::Nil),
            (b"getname", []) => return Ok(Reply::bulk(self.name.clone())),
            (b"info", []) => return Ok(Reply::Text(self.client.line(shared.now))),
            (b"no-evict" | b"no-touch", [mode]) if matches!(&*lowercase(mode), b"on" | b"off") => {}
            (b"no-evict" | b"no-touch", _) => return Err(SYNTAX),
            (b"reply", [mode]) => return self.set_reply_mode(mode),
            (b"tracking", [switch, options @ ..]) => return self.set_tracking(shared, switch, options),
            (b"caching", [answer]) => return self.mark_next_command(answer),
            (b"getredir", []) => return Ok(self.redirect_id()),
            (b"trackinginfo", []) => return Ok(self.tracking_info()),
            (b"setname", [name]) => self.name = label(name, "Client names")?,
            (b"setinfo", [field, value]) => match &*lowercase(field) {
                b"lib-name" => {
                    self.library_info[0] = label(value, "lib-name")?;
                    self.library = Library::named(&self.library_info[0]);
                }
                b"lib-ver" => self.library_info[1] = label(value, "lib-ver")?,
                _ => return Err(Reply::error(format!("ERR Unrecognized option '{}'", echoed(field)))),
            },
            (
                name @ (b"id" | b"getname" | b"info" | b"kill" | b"reply" | b"setname" | b"setinfo"
                | b"unblock" | b"tracking" | b"caching" | b"getredir" | b"trackinginfo"),
                _,
            ) => {
                return Err(wrong_arity(&format!("client|{}", echoed(name))));
            }
            _ => {
                return Err(unknown_subcommand(
                    words,
                    "CACHING, GETNAME, GETREDIR, ID, INFO, KILL, LIST, NO-EVICT, NO-TOUCH, REPLY, SETINFO, SETNAME, \
                     TRACKING, TRACKINGINFO or UNBLOCK",
                ));
            }
        }
        Ok(OK)
    }

    /// `CLIENT REPLY`.
    fn set_reply_mode(&mut self, mode: &[u8]) -> Result<Reply, Reply> {
        if self.exec.is_some() {
            return Err(Limit::Unsupported.error("ERR Command not allowed inside a transaction"));
        }
        self.muted_replies = match &*lowercase(mode) {
            b"on" => 0,
            b"off" => u64::MAX,
            // The reply to this command is skipped too.
            b"skip" => self.muted_replies.max(2),
            _ => return Err(SYNTAX),
        };
        Ok(OK)
    }
}
