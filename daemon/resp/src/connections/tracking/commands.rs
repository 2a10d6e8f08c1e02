//! `CLIENT TRACKING` and its related commands (docs/reference/redis.md#client-side-caching).

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::context::integer;
use haystack_commands::protocol::{OK, Reply, SYNTAX, echoed, lowercase};
use haystack_wire::Instant;

use super::{ClientCache, Mode, Settings};
use crate::connections::clients::{Client, Clients};
use crate::connections::session::Session;
use crate::execution::backend::ConnectionId;
use crate::execution::tracking::Tracking;

/// The arguments of `CLIENT TRACKING ON`.
#[derive(Default)]
struct Options {
    redirect: Option<i64>,
    prefixes: Vec<Bytes>,
    bcast: bool,
    optin: bool,
    optout: bool,
    noloop: bool,
}

impl Options {
    fn parse(words: &[Bytes]) -> Result<Self, Reply> {
        let mut options = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match &*lowercase(word) {
                b"redirect" => {
                    let target = words.next().ok_or(SYNTAX)?;
                    if options.redirect.is_some() {
                        return Err(Reply::error("ERR A client can only redirect to a single other client"));
                    }
                    options.redirect = Some(integer(target)?);
                }
                // The word is a slice of the connection's input.
                b"prefix" => options.prefixes.push(Bytes::copy_from_slice(words.next().ok_or(SYNTAX)?)),
                b"bcast" => options.bcast = true,
                b"optin" => options.optin = true,
                b"optout" => options.optout = true,
                b"noloop" => options.noloop = true,
                _ => return Err(SYNTAX),
            }
        }
        Ok(options)
    }

    /// The mode, if the options agree with each other and with the current mode.
    fn mode(&self, current: Option<Mode>) -> Result<Mode, Reply> {
        let problem = if !self.bcast && !self.prefixes.is_empty() {
            "PREFIX option requires BCAST mode to be enabled"
        } else if current.is_some_and(|mode| (mode == Mode::Broadcast) != self.bcast) {
            "You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it \
             with a different mode."
        } else if self.bcast && (self.optin || self.optout) {
            "OPTIN and OPTOUT are not compatible with BCAST"
        } else if self.optin && self.optout {
            "You can't use both OPTIN and OPTOUT"
        } else if self.optin && current == Some(Mode::OptOut) || self.optout && current == Some(Mode::OptIn) {
            "You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it \
             with a different mode."
        } else {
            let modes =
                [(self.bcast, Mode::Broadcast), (self.optin, Mode::OptIn), (self.optout, Mode::OptOut)];
            return Ok(modes
                .into_iter()
                .find_map(|(is_set, mode)| is_set.then_some(mode))
                .unwrap_or(Mode::Reads));
        };
        Err(Reply::error(format!("ERR {problem}")))
    }
}

/// A member of a set without overlaps that starts with `prefix`, or with which `prefix` starts.
fn overlapping<'s>(set: &'s BTreeSet<Bytes>, prefix: &Bytes) -> Option<&'s Bytes> {
    let shorter = set.range::<Bytes, _>(..=prefix).next_back().filter(|it| prefix.starts_with(it));
    shorter.or_else(|| {
        set.range::<Bytes, _>((Excluded(prefix), Unbounded)).next().filter(|it| it.starts_with(prefix))
    })
}

fn check_overlaps(existing: Option<&BTreeSet<Bytes>>, new: &[Bytes]) -> Result<(), Reply> {
    let overlap = |first: &Bytes, kind: &str, second: &Bytes| {
        Reply::error(format!(
            "ERR Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client must not overlap.",
            echoed(first),
            echoed(second)
        ))
    };
    let mut provided = BTreeSet::new();
    for prefix in new {
        if let Some(other) = existing.and_then(|existing| overlapping(existing, prefix)) {
            return Err(overlap(prefix, "an existing", other));
        }
        if let Some(earlier) = overlapping(&provided, prefix) {
            return Err(overlap(earlier, "another provided", prefix));
        }
        provided.insert(prefix.clone());
    }
    Ok(())
}

fn redirect_target(clients: &Clients, session: &Session, number: i64) -> Result<Arc<Client>, Reply> {
    let target = clients.get(number.cast_unsigned());
    let name = &session.user()?.name;
    // Another user must neither learn of this one's keys, nor get messages that it does not expect.
    target.filter(|target| target.profile.read().user == *name).ok_or(Reply::error(
        "ERR The client ID you want redirect to does not exist. Both connections must go to the same daemon, as \
         the same user",
    ))
}

impl ClientCache {
    /// `CLIENT TRACKING`, with at least one argument.
    pub(crate) fn configure(
        &mut self,
        now: Instant,
        tracking: &mut Tracking,
        clients: &Clients,
        session: &Session,
        words: &[Bytes],
    ) -> Result<(), Reply> {
        let options = Options::parse(&words[3..])?;
        let redirect = options.redirect.map(|it| redirect_target(clients, session, it)).transpose()?;
        match &*lowercase(&words[2]) {
            b"on" => {}
            b"off" => {
                self.stop(now, tracking, session.client.id);
                return Ok(());
            }
            _ => return Err(SYNTAX),
        }
        let user = session.user()?;
        let mode = options.mode(self.settings.as_ref().map(|settings| settings.mode))?;
        user.check_right(user.rights.read || mode != Mode::Broadcast, "client|tracking")?;
        let mut prefixes = options.prefixes;
        check_overlaps(self.settings.as_ref().map(|settings| &settings.prefixes), &prefixes)?;
        if mode == Mode::Broadcast && prefixes.is_empty() {
            prefixes.push(Bytes::new());
        }
        tracking.join(now, session.client.id, &prefixes, session.exec.is_none())?;
        let mut all = self.settings.take().map(|settings| settings.prefixes).unwrap_or_default();
        all.extend(prefixes);
        self.settings = Some(Box::new(Settings {
            mode,
            ignores_own: options.noloop,
            redirect,
            is_redirect_broken: false,
            prefixes: all,
            is_marked: false,
            is_next_marked: false,
        }));
        Ok(())
    }

    pub(crate) fn stop(&mut self, now: Instant, tracking: &mut Tracking, id: ConnectionId) {
        if let Some(settings) = self.settings.take() {
            tracking.leave(now, id, settings.prefixes.iter());
        }
    }

    /// `CLIENT CACHING`.
    pub(crate) fn mark_next_command(&mut self, session: &Session, answer: &[u8]) -> Result<Reply, Reply> {
        let settings = self.settings.as_mut().ok_or(Reply::error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ))?;
        match (&*lowercase(answer), settings.mode) {
            // A transaction is tracked as a whole, and tracking too much is safe.
            (b"yes", Mode::OptIn) if session.exec.is_some() => settings.is_marked = true,
            (b"no", Mode::OptOut) if session.exec.is_some() => {}
            (b"yes", Mode::OptIn) | (b"no", Mode::OptOut) => settings.is_next_marked = true,
            (b"yes", _) => {
                return Err(Reply::error(
                    "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
                ));
            }
            (b"no", _) => {
                return Err(Reply::error(
                    "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
                ));
            }
            _ => return Err(SYNTAX),
        }
        Ok(OK)
    }

    /// With tracking, the ID of the connection that gets the invalidations, or 0 for this one.
    pub(crate) fn redirect(&self) -> Option<u64> {
        self.settings.as_ref().map(|settings| settings.redirect.as_ref().map_or(0, |target| target.number))
    }

    /// `CLIENT GETREDIR`.
    pub(crate) fn redirect_id(&self) -> Reply {
        Reply::Integer(self.redirect().map_or(-1, u64::cast_signed))
    }

    /// `CLIENT TRACKINGINFO`.
    pub(crate) fn tracking_info(&self) -> Reply {
        let flags = self.settings.as_deref().map_or(vec![("off", true)], |it| {
            vec![
                ("on", true),
                ("bcast", it.mode == Mode::Broadcast),
                ("optin", it.mode == Mode::OptIn),
                ("caching-yes", it.mode == Mode::OptIn && it.is_next_marked),
                ("optout", it.mode == Mode::OptOut),
                ("caching-no", it.mode == Mode::OptOut && it.is_next_marked),
                ("noloop", it.ignores_own),
                ("broken_redirect", it.is_redirect_broken),
            ]
        });
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Reply::bulk(flag));
        let prefixes = self.settings.iter().flat_map(|settings| &settings.prefixes).cloned();
        Reply::fields([
            ("flags", Reply::Set(flags.collect())),
            ("redirect", self.redirect_id()),
            ("prefixes", Reply::strings(prefixes)),
        ])
    }
}
