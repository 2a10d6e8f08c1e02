//! The commands of the Sentinel port. None of them reaches the store, or shows anything but addresses.

use bytes::Bytes;
use haystack_wire::ids::NodeId;
use haystack_wire::message::gateways::Failover;

use super::awaited::{Awaited, Request};
use super::connection::Connection;
use super::info::REDIS_VERSION;
use super::sentinel::{Event, Listener, NAME_BYTES_MAX, NAMES_MAX, is_primary_name};
use super::session::Session;
use super::shared::Shared;
use super::subscriptions::push;
use super::topology::run_id;
use crate::commands::pubsub::{Topic, TopicKind};
use crate::commands::table::{Alone, Command, Kind, Local, PubSub};
use crate::execution::survey::Total;
use crate::protocol::parser::Parsed;
use crate::protocol::reply::{OK, Protocol, Reply, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

const SUBCOMMANDS: &str = "MASTERS and MYID, and with a name CKQUORUM, FAILOVER, GET-MASTER-ADDR-BY-NAME, MASTER, REPLICAS and SENTINELS";
const IN_PROGRESS: &str = "INPROG Failover already in progress";

/// What a request must wait for.
enum Wait {
    Login,
    Choice,
    Ping(NodeId),
    /// The answer of this primary, which becomes the reply.
    Failover(NodeId),
}

/// The reply to `SENTINEL MASTER`.
///
/// node-redis asks this as soon as it loses the primary, long before the nodes suspect it, and then dials the answer
/// forever. A Sentinel would have lost its own connection by then, so this one checks that the primary still answers.
fn confirmed_record(shared: &Shared, pinged: Option<(NodeId, bool)>, name: &str) -> Result<Reply, Wait> {
    let primary = shared.sentinel.primary().ok_or(Wait::Choice)?.node;
    let is_connected = match pinged {
        _ if shared.backend.node == Some(primary) => true,
        Some((node, has_answered)) if node == primary => has_answered,
        _ => return Err(Wait::Ping(primary)),
    };
    shared.sentinel.primary_record(name, is_connected).ok_or(Wait::Choice)
}

/// The reply to `SENTINEL FAILOVER`, from the primary's answer.
pub(super) fn failover_reply(total: Option<&Total>) -> Reply {
    match total.filter(|it| it.silent == 0).map(|it| it.count) {
        Some(count) if count == Failover::Started as u64 => OK,
        Some(count) if count == Failover::InProgress as u64 => Reply::error(IN_PROGRESS),
        Some(count) if count == Failover::NoSuccessor as u64 => Reply::error(
            "NOGOODSLAVE No suitable replica to promote: no other daemon is healthy and serves Redis clients",
        ),
        Some(_) => {
            Reply::error("ERR the primary runs an older release; to move its clients, restart that daemon")
        }
        None => Reply::error(
            "ERR the primary has not answered, so it may or may not resign; ask for its address again",
        ),
    }
}

/// Answers `SENTINEL`.
fn inquire(shared: &mut Shared, session: &mut Session, words: &[Bytes]) -> Result<Reply, Wait> {
    let [_, subcommand, arguments @ ..] = words else { return Ok(wrong_arity("sentinel")) };
    if subcommand.eq_ignore_ascii_case(b"failover")
        && let Err(refusal) = session.require_admin(shared).transpose().ok_or(Wait::Login)?
    {
        return Ok(refusal);
    }
    if subcommand.eq_ignore_ascii_case(b"failover") {
        session.record_command(shared, &words[..2]);
    }
    let listener: &mut Listener = session.listener.get_or_insert_default();
    let sentinel = &shared.sentinel;
    let name = arguments.first().map(|name| String::from_utf8_lossy(name));
    let name = name.as_deref().unwrap_or_default();
    let pinged = listener.pinged.take();
    let mut asked = || shared.pool.sentinel_names.write().note(listener.name.insert(name.to_owned()));
    Ok(match (&*lowercase(subcommand), arguments) {
        (b"masters" | b"primaries", []) => {
            let records = shared.config.sentinel_names.iter().map(|name| sentinel.primary_record(name, true));
            Reply::Array(records.collect::<Option<_>>().ok_or(Wait::Choice)?)
        }
        (b"myid", []) => shared.backend.node.map_or(Reply::Nil, |node| Reply::bulk(run_id(node))),
        (_, [_]) if !is_primary_name(name) => Reply::error(format!(
            "ERR No such master with that name: use 1 to {NAME_BYTES_MAX} bytes without spaces"
        )),
        (b"get-master-addr-by-name" | b"get-primary-addr-by-name", [_]) => {
            asked();
            let primary = sentinel.primary().ok_or(Wait::Choice)?;
            Reply::strings([primary.host.clone().into(), primary.port.to_string().into()])
        }
        (b"master" | b"primary", [_]) => {
            asked();
            confirmed_record(shared, pinged, name)?
        }
        (b"sentinels", [_]) => sentinel.other_records(),
        (b"replicas" | b"slaves", [_]) => sentinel.replica_records(),
        (b"ckquorum", [_]) => {
            let usable = 1 + sentinel.daemons.sentinels.iter().filter(|(_, is_up)| *is_up).count();
            Reply::Status(format!("OK {usable} usable Sentinels").into())
        }
        (b"failover", [_]) => match sentinel.primary() {
            Some(primary) => return Err(Wait::Failover(primary.node)),
            None => Reply::error(IN_PROGRESS),
        },
        (b"help", []) => Reply::strings([Bytes::from(SUBCOMMANDS)]),
        (
            name @ (b"ckquorum"
            | b"failover"
            | b"get-master-addr-by-name"
            | b"master"
            | b"replicas"
            | b"sentinels"
            | b"slaves"),
            _,
        ) => wrong_arity(&format!("sentinel|{}", echoed(name))),
        _ => unknown_subcommand(words, SUBCOMMANDS),
    })
}

fn info(shared: &Shared) -> Reply {
    let names = &shared.config.sentinel_names;
    let sentinels = shared.sentinel.daemons.sentinels.len() + 1;
    let replicas = shared.sentinel.replicas().count();
    let mut text = format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\n\r\n# Sentinel\r\nsentinel_masters:{}\r\n",
        names.len()
    );
    let state = shared
        .sentinel
        .primary()
        .map_or("sdown".to_owned(), |it| format!("ok,address={}:{}", it.host, it.port));
    for (at, name) in names.iter().enumerate() {
        text += &format!("master{at}:name={name},status={state},slaves={replicas},sentinels={sentinels}\r\n");
    }
    Reply::Text(text)
}

impl Connection {
    /// Answers a request on the Sentinel port, or holds it.
    pub(super) fn handle_sentinel_request(&mut self, shared: &mut Shared, words: Vec<Bytes>, position: u64) {
        match self.session.sentinel(shared, &words) {
            Ok(reply) => {
                self.reply(&reply);
                if words[0].eq_ignore_ascii_case(b"quit") {
                    self.close(None);
                }
            }
            Err(Wait::Failover(node)) => {
                shared.surveys.ask(shared.now, self.id, node, &Failover::WORDS);
                self.awaited = Some(Awaited::Failover);
            }
            Err(wait) => {
                self.input.held =
                    Some(Request { parsed: Ok(Parsed::Request(words)), position, is_resumed: true });
                if let Wait::Ping(node) = wait {
                    shared.surveys.ask(shared.now, self.id, node, &["ping"]);
                    self.awaited = Some(Awaited::Ping(node));
                }
            }
        }
    }

    /// Notes the outcome of a ping for the held request.
    pub(super) fn handle_ping(&mut self, shared: &Shared, node: NodeId, has_answered: bool) {
        // The outcome would be stale by the time that a primary is chosen.
        self.session.listener.get_or_insert_default().pinged =
            (!shared.sentinel.is_choosing()).then_some((node, has_answered));
    }
}

impl Session {
    fn sentinel(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Wait> {
        let command = Command::of(words);
        let is_listening = self.listener.as_ref().is_some_and(|it| !it.topics.is_empty());
        let reply = match command.as_ref().map(|command| (command.kind, command.name)) {
            Ok((Kind::Alone(Alone::Auth), _)) => self.auth(shared, words).transpose().ok_or(Wait::Login)?,
            Ok((Kind::Alone(Alone::Hello), _)) => self.hello(shared, words).transpose().ok_or(Wait::Login)?,
            Ok((Kind::Quit, _)) => Ok(OK),
            _ if !self.is_public(shared)
                && let Err(error) = self.user() =>
            {
                Err(error)
            }
            _ if words[0].eq_ignore_ascii_case(b"sentinel") => {
                return inquire(shared, self, words);
            }
            Ok((Kind::Local(Local::Ping), _)) if is_listening && self.protocol == Protocol::V2 => {
                Ok(Reply::strings(["pong".into(), words.get(1).cloned().unwrap_or_default()]))
            }
            Ok((Kind::Local(Local::Ping), _)) => self.local(shared, Local::Ping, words),
            Ok((Kind::Local(Local::Client), _)) => match &*lowercase(&words[1]) {
                b"getname" | b"id" | b"setinfo" | b"setname" => self.client(shared, words),
                _ => Err(unknown_subcommand(words, "GETNAME, ID, SETINFO or SETNAME")),
            },
            Ok((Kind::Local(Local::Info), _)) => Ok(info(shared)),
            Ok((Kind::Local(Local::Role), _)) => Ok(Reply::Array(vec![
                Reply::bulk("sentinel"),
                Reply::strings(shared.config.sentinel_names.iter().cloned().map(Bytes::from)),
            ])),
            Ok((Kind::PubSub(PubSub::Subscribe(kind)), name)) => self.listen(name, kind, true, &words[1..]),
            Ok((Kind::PubSub(PubSub::Unsubscribe(kind)), name)) => {
                self.listen(name, kind, false, &words[1..])
            }
            Err(error) if Command::named(&words[0]).is_some() => Err(error.clone()),
            _ => Err(Reply::error(format!(
                "ERR unknown command '{}': this is the Sentinel port; SENTINEL GET-MASTER-ADDR-BY-NAME gives the Redis port",
                echoed(&words[0])
            ))),
        };
        Ok(reply.unwrap_or_else(|error| error))
    }

    fn listen(
        &mut self,
        verb: &'static str,
        kind: TopicKind,
        is_wanted: bool,
        names: &[Bytes],
    ) -> Result<Reply, Reply> {
        let topics = &mut self.listener.get_or_insert_default().topics;
        if is_wanted
            && (topics.len() + names.len() > NAMES_MAX || names.iter().any(|it| it.len() > NAME_BYTES_MAX))
        {
            return Err(Reply::error(format!(
                "ERR the Sentinel port allows {NAMES_MAX} subscriptions of {NAME_BYTES_MAX} bytes each"
            )));
        }
        let mut changed: Vec<Topic> = names.iter().map(|name| Topic::new(kind, name)).collect();
        changed.extend(topics.iter().filter(|topic| names.is_empty() && topic.kind == kind).cloned());
        let mut out = Vec::new();
        let mut confirm = |name, count: usize| {
            push(&mut out, self.protocol, &Reply::Array(vec![Reply::bulk(verb), name, Reply::count(count)]))
        };
        if changed.is_empty() {
            confirm(Reply::Nil, topics.len());
        }
        for topic in changed {
            topics.remove(&topic);
            topics.extend(is_wanted.then(|| topic.clone()));
            confirm(Reply::Bulk(topic.name), topics.len());
        }
        Ok(Reply::Encoded(out.into()))
    }

    /// Appends the messages for the events to which this session has subscribed.
    pub(super) fn announce(&self, events: &[Event], names: &[String], out: &mut Vec<u8>) {
        let Some(listener) = &self.listener else { return };
        for message in events.iter().flat_map(|event| listener.messages(event, names)) {
            push(out, self.protocol, &message);
        }
    }
}
