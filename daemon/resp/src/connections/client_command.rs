//! The `CLIENT` command.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::clients::{Action, Client, Interrupt};
use super::library::Library;
use super::session::Session;
use super::shared::Shared;
use crate::commands::context::integer;
use crate::commands::pubsub::TopicKind;
use crate::limits::NAME_BYTES_MAX;
use crate::protocol::limit::Limit;
use crate::protocol::reply::{OK, Reply, SYNTAX, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

/// `CLIENT KILL` has six filters, and each costs a pass over all connections.
const FILTERS_MAX: usize = 6;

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

fn parse_id(word: &Bytes) -> Result<u64, Reply> {
    integer(word).map(i64::cast_unsigned).map_err(|_| Reply::error("ERR Invalid client ID"))
}

/// Keeps the clients that match one filter of `CLIENT LIST` or `CLIENT KILL`.
fn filter(clients: &mut Vec<Arc<Client>>, name: &[u8], value: &Bytes) -> Result<(), Reply> {
    match (&*lowercase(name), &*lowercase(value)) {
        (b"id", _) => parse_id(value).map(|id| clients.retain(|it| it.id.0 == id))?,
        (b"addr", _) => clients.retain(|it| it.addresses.1.to_string() == *value),
        (b"laddr", _) => clients.retain(|it| it.addresses.0.to_string() == *value),
        (b"user", _) => clients.retain(|it| it.profile.read().user == *value),
        (b"type", b"normal") => clients.retain(|it| !it.is_subscriber()),
        (b"type", b"pubsub") => clients.retain(|it| it.is_subscriber()),
        (b"type", b"master" | b"replica" | b"slave") => clients.clear(),
        (b"type", _) => return Err(Reply::error(format!("ERR Unknown client type '{}'", echoed(value)))),
        _ => return Err(SYNTAX),
    }
    Ok(())
}

impl Session {
    /// Shows the session's state to the other connections.
    pub(super) fn publish_profile(&self) {
        let mut profile = self.client.profile.write();
        profile.name.clone_from(&self.name);
        self.user.as_ref().map_or("", |user| &user.name).clone_into(&mut profile.user);
        profile.library.clone_from(&self.library_info);
        (profile.database, profile.protocol) = (self.database, self.protocol_number());
        profile.subscriptions = [TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard]
            .map(|kind| self.subscriber.count(kind));
        profile.queued = self.multi().map(|multi| multi.queued.len());
    }

    /// The connections of this daemon that the user may see. Only an administrator of all keys sees those of other users.
    pub(super) fn visible_clients(&self, shared: &Shared) -> Result<Vec<Arc<Client>>, Reply> {
        let user = self.user()?;
        let mut clients: Vec<_> = shared.pool.clients.read().values().cloned().collect();
        if !(user.rights.admin && user.reads_all()) {
            clients.retain(|client| client.profile.read().user == user.name);
        }
        Ok(clients)
    }

    pub(super) fn client(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Reply> {
        // Earlier commands of the same transaction may have changed the session.
        self.publish_profile();
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"id", []) => return Ok(Reply::Integer(self.client.id.0.cast_signed())),
            (b"getname", []) if self.name.is_empty() => return Ok(Reply::Nil),
            (b"getname", []) => return Ok(Reply::bulk(self.name.clone())),
            (b"info", []) => return Ok(Reply::Text(self.client.line(shared.now))),
            (b"list", options) => return self.list_clients(shared, options),
            (b"unblock", arguments) => return self.unblock(shared, arguments),
            (b"kill", [address]) => {
                let filters = ["addr".into(), address.clone(), "skipme".into(), "no".into()];
                if self.kill_clients(shared, &filters)? == 0 {
                    return Err(Reply::error("ERR No such client"));
                }
            }
            (b"kill", filters @ [_, ..]) => return self.kill_clients(shared, filters).map(Reply::count),
            (b"no-evict" | b"no-touch", [mode]) if matches!(&*lowercase(mode), b"on" | b"off") => {}
            (b"no-evict" | b"no-touch", _) => return Err(SYNTAX),
            (b"reply", [mode]) => return self.set_reply_mode(mode),
            (b"setname", [name]) => self.name = label(name, "Client names")?,
            (b"setinfo", [field, value]) => match &*lowercase(field) {
                b"lib-name" => {
                    self.library_info[0] = label(value, "lib-name")?;
                    self.library = Library::named(&self.library_info[0]);
                }
                b"lib-ver" => self.library_info[1] = label(value, "lib-ver")?,
                _ => return Err(Reply::error(format!("ERR Unrecognized option '{}'", echoed(field)))),
            },
            (name @ (b"id" | b"getname" | b"info" | b"kill" | b"reply" | b"setname" | b"setinfo"), _) => {
                return Err(wrong_arity(&format!("client|{}", echoed(name))));
            }
            _ => {
                return Err(unknown_subcommand(
                    words,
                    "GETNAME, ID, INFO, KILL, LIST, NO-EVICT, NO-TOUCH, REPLY, SETINFO, SETNAME or UNBLOCK",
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

    fn list_clients(&self, shared: &Shared, options: &[Bytes]) -> Result<Reply, Reply> {
        let mut clients = self.visible_clients(shared)?;
        match options {
            [] => {}
            [name, value] => filter(&mut clients, name, value)?,
            [name, ids @ ..] if name.eq_ignore_ascii_case(b"id") && !ids.is_empty() => {
                let ids = ids.iter().map(parse_id).collect::<Result<BTreeSet<_>, _>>()?;
                clients.retain(|client| ids.contains(&client.id.0));
            }
            _ => return Err(SYNTAX),
        }
        Ok(Reply::Text(clients.iter().map(|client| client.line(shared.now)).collect()))
    }

    fn unblock(&self, shared: &mut Shared, arguments: &[Bytes]) -> Result<Reply, Reply> {
        let action = match arguments {
            [_] => Action::TimeOut,
            [_, reason] if reason.eq_ignore_ascii_case(b"timeout") => Action::TimeOut,
            [_, reason] if reason.eq_ignore_ascii_case(b"error") => Action::Fail,
            [_, _] => return Err(Reply::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
            _ => return Err(wrong_arity("client|unblock")),
        };
        let (id, clients) = (integer(&arguments[0])?.cast_unsigned(), self.visible_clients(shared)?);
        let client = clients.iter().find(|it| it.id.0 == id).filter(|it| it.is_blocked.swap(false, Relaxed));
        shared.interrupts.extend(client.map(|it| Interrupt { gateway: it.gateway, id: it.id, action }));
        Ok(Reply::Integer(client.is_some().into()))
    }

    /// Asks the gateways to close the matching connections, and returns their number.
    fn kill_clients(&self, shared: &mut Shared, filters: &[Bytes]) -> Result<usize, Reply> {
        let (user, (filters, rest)) = (self.user()?, filters.as_chunks());
        user.check_right(user.rights.admin, "client|kill")?;
        if !rest.is_empty() || filters.len() > FILTERS_MAX {
            return Err(SYNTAX);
        }
        let (mut clients, mut skips_own) = (self.visible_clients(shared)?, true);
        for [name, value] in filters {
            match (&*lowercase(name), &*lowercase(value)) {
                (b"skipme", answer @ (b"yes" | b"no")) => skips_own = answer == b"yes",
                _ => filter(&mut clients, name, value)?,
            }
        }
        clients.retain(|client| !skips_own || client.id != self.client.id);
        for client in &clients {
            shared.pool.clients.write().remove(&client.id);
            shared.interrupts.push(Interrupt {
                gateway: client.gateway,
                id: client.id,
                action: Action::Kill,
            });
        }
        Ok(clients.len())
    }
}
