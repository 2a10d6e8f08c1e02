//! The commands that the gateway answers by itself, including all those of the Sentinel port.

use bytes::Bytes;
use haystack_commands::protocol::{
    OK, Protocol, Reply, SYNTAX, echoed, lowercase, unknown_subcommand, wrong_arity,
};
use haystack_commands::stateless;
use haystack_commands::table::{Alone, Command, Kind, Local, PubSub};
use haystack_wire::message::inspection::Control;

use crate::connections::admin::{
    ThisDaemon, acl, as_slow_log, command, config, info, last_save, latency, module, role, upstream,
};
use crate::connections::clients::Library;
use crate::connections::config::Port;
use crate::connections::connection::{Awaited, Connection};
use crate::connections::failover::Wait;
use crate::connections::login::Response;
use crate::connections::pipeline::Request;
use crate::connections::session::label;
use crate::connections::shared::Shared;
use crate::execution::backend::Failure;

fn is_on(arguments: &[Bytes]) -> Result<bool, Reply> {
    match arguments {
        [mode] if mode.eq_ignore_ascii_case(b"on") => Ok(true),
        [mode] if mode.eq_ignore_ascii_case(b"off") => Ok(false),
        _ => Err(SYNTAX),
    }
}

impl Connection {
    pub(super) fn local(
        &mut self,
        shared: &mut Shared,
        local: Local,
        words: &[Bytes],
    ) -> Result<Reply, Reply> {
        match local {
            // A connection may outlast the withdrawal to finish its pipeline. A client that got `PONG` there would choose
            // this daemon again. Libraries resend on other error codes.
            Local::Ping if shared.failover.is_withdrawn() => {
                Err(Reply::error("ERR this daemon cannot reach a majority of any partition; use another one"))
            }
            Local::Ping if self.subscriber.is_exclusive(self.session.protocol) && words.len() <= 2 => {
                Ok(Reply::strings(["pong".into(), words.get(1).cloned().unwrap_or_default()]))
            }
            Local::Echo | Local::Ping | Local::Time => stateless::answer(local, words, shared.unix_ms),
            Local::Select => {
                self.session.database = self.session.selection(&words[1])?;
                Ok(OK)
            }
            Local::Acl => acl(self.session.user()?, shared.logins.users(), words),
            Local::Client => self.client(shared, words),
            Local::Cluster if self.session.port == Port::Standalone => Err(shared.cluster.wrong_port()),
            Local::Cluster => {
                let topology = shared.topology().ok_or_else(|| Failure::no_map().reply())?;
                Ok(topology.answer(words, self.session.library))
            }
            Local::Command => command(words),
            Local::Config => config(&self.session, shared, words),
            Local::CommandLog => self.local(shared, Local::SlowLog, &as_slow_log(words)?),
            Local::LastSave => Ok(Reply::count(last_save(shared))),
            Local::Latency => latency(&self.session, &shared.pool, words),
            Local::SlowLog => {
                let daemon = ThisDaemon::new(shared.now, &mut shared.clients, &shared.pool);
                daemon.slow_log(&mut self.session, words)
            }
            Local::Function => self.inspect_functions(words),
            Local::Module => module(words),
            Local::Monitor => self.start_monitor(shared),
            Local::Hint => Ok(OK),
            Local::Info => Ok(info(&self.session, shared, &words[1..])),
            Local::Role => Ok(role(&self.session, shared)),
            Local::Unwatch => {
                self.session.unwatch();
                Ok(OK)
            }
            Local::Wait => shared.copies().wait(words),
            Local::WaitAof => shared.copies().wait_for_disks(words, shared.unix_ms),
        }
    }

    fn client(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Reply> {
        // Earlier commands of the same transaction may have changed the session.
        self.publish_profile();
        let Shared { now, clients, tracking, pool, .. } = shared;
        if let Some(reply) = ThisDaemon::new(*now, clients, pool).run(&mut self.session, words)? {
            return Ok(reply);
        }
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"id", []) => return Ok(Reply::Integer(self.session.client.number.cast_signed())),
            (b"getname", []) if self.session.name.is_empty() => return Ok(Reply::Nil),
            (b"getname", []) => return Ok(Reply::bulk(self.session.name.clone())),
            (b"info", []) => return Ok(Reply::Text(self.session.client.line(shared.now))),
            (b"no-evict", mode) => _ = is_on(mode)?,
            (b"no-touch", mode) => self.session.is_no_touch = is_on(mode)?,
            (b"reply", [mode]) => return self.session.set_reply_mode(mode),
            (b"tracking", [_, ..]) => self.cache.configure(*now, tracking, clients, &self.session, words)?,
            (b"caching", [answer]) => return self.cache.mark_next_command(&self.session, answer),
            (b"getredir", []) => return Ok(self.cache.redirect_id()),
            (b"trackinginfo", []) => return Ok(self.cache.tracking_info()),
            (b"setname", [name]) => self.session.name = label(name, "Client names")?,
            (b"setinfo", [field, value]) => match &*lowercase(field) {
                b"lib-name" => {
                    self.session.library_info[0] = label(value, "lib-name")?;
                    self.session.library = Library::named(&self.session.library_info[0]);
                }
                b"lib-ver" => self.session.library_info[1] = label(value, "lib-ver")?,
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

    /// Answers `AUTH` or `HELLO`, unless it must wait.
    pub(super) fn log_in(&mut self, shared: &mut Shared, verb: Alone, words: &[Bytes]) -> Response {
        if verb == Alone::Auth {
            return self.login.auth(&mut shared.logins, &mut self.session, words);
        }
        let is_replica = upstream(&self.session, shared).is_some();
        self.login.hello(&mut shared.logins, &mut self.session, words, is_replica)
    }

    /// Answers a request on the Sentinel port, or holds it.
    pub(super) fn handle_sentinel_request(&mut self, shared: &mut Shared, words: Vec<Bytes>, position: u64) {
        match self.sentinel(shared, &words) {
            Ok(reply) => {
                self.reply(&reply);
                if words[0].eq_ignore_ascii_case(b"quit") {
                    self.close(None);
                }
            }
            Err(Wait::Failover(node)) => {
                shared.surveys.ask(shared.now, self.id, node, Control::Failover);
                self.awaited = Some(Awaited::Failover);
            }
            Err(wait) => {
                self.input.held = Some(Request::resumed(words, position));
                if let Wait::Ping(node) = wait {
                    shared.surveys.ask(shared.now, self.id, node, Control::Ping);
                    self.awaited = Some(Awaited::Ping(node));
                }
            }
        }
    }

    fn sentinel(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Wait> {
        let command = Command::of(words);
        let listener = self.listener.get_or_insert_default();
        let protocol = self.session.protocol;
        let reply = match command.as_ref().map(|command| (command.kind, command.name)) {
            Ok((Kind::Alone(verb @ (Alone::Auth | Alone::Hello)), _)) => {
                self.log_in(shared, verb, words).transpose().ok_or(Wait::Login)?
            }
            Ok((Kind::Quit, _)) => Ok(OK),
            _ if !shared.logins.is_public(Port::Sentinel)
                && let Err(error) = self.session.user() =>
            {
                Err(error)
            }
            _ if words[0].eq_ignore_ascii_case(b"sentinel") => {
                if words.get(1).is_some_and(|it| it.eq_ignore_ascii_case(b"failover")) {
                    let checked = self.login.require_admin(&mut shared.logins, &mut self.session);
                    if let Err(refusal) = checked.transpose().ok_or(Wait::Login)? {
                        return Ok(refusal);
                    }
                    self.session.record_command(&words[..2]);
                }
                return shared.sentinel.inquire(listener, shared.backend.node, words);
            }
            Ok((Kind::Local(Local::Ping), _)) if listener.is_listening() && protocol == Protocol::V2 => {
                Ok(Reply::strings(["pong".into(), words.get(1).cloned().unwrap_or_default()]))
            }
            Ok((Kind::Local(Local::Ping), _)) => self.local(shared, Local::Ping, words),
            Ok((Kind::Local(Local::Client), _)) => match &*lowercase(&words[1]) {
                b"getname" | b"id" | b"setinfo" | b"setname" => self.client(shared, words),
                _ => Err(unknown_subcommand(words, "GETNAME, ID, SETINFO or SETNAME")),
            },
            Ok((Kind::Local(Local::Info), _)) => Ok(shared.sentinel.info(shared.backend.node)),
            Ok((Kind::Local(Local::Role), _)) => Ok(shared.sentinel.role()),
            Ok((Kind::PubSub(verb @ (PubSub::Subscribe(kind) | PubSub::Unsubscribe(kind))), name)) => {
                listener.listen(protocol, name, kind, verb == PubSub::Subscribe(kind), &words[1..])
            }
            Err(error) if Command::named(&words[0]).is_some() => Err(error.clone()),
            _ => Err(Reply::error(format!(
                "ERR unknown command '{}': this is the Sentinel port; SENTINEL GET-MASTER-ADDR-BY-NAME gives the Redis port",
                echoed(&words[0])
            ))),
        };
        Ok(reply.unwrap_or_else(|error| error))
    }
}
