//! `CLIENT TRACKING` and its related commands (docs/reference/redis.md#client-side-caching).

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::level::Feature;

use super::clients::Client;
use super::session::Session;
use super::shared::Shared;
use super::tracked::{Mode, Tracked};
use crate::commands::context::integer;
use crate::execution::backend::{ConnectionId, Failure};
use crate::protocol::reply::{OK, Reply, SYNTAX, echoed};
use crate::protocol::words::lowercase;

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

impl Session {
    /// `CLIENT TRACKING`.
    pub(super) fn set_tracking(
        &mut self,
        shared: &mut Shared,
        switch: &[u8],
        options: &[Bytes],
    ) -> Result<Reply, Reply> {
        let options = Options::parse(options)?;
        let redirect = options.redirect.map(|number| self.redirect_target(shared, number)).transpose()?;
        match &*lowercase(switch) {
            b"on" => self.start_tracking(shared, options, redirect)?,
            b"off" => self.stop_tracking(shared),
            _ => return Err(SYNTAX),
        }
        Ok(OK)
    }

    fn redirect_target(&self, shared: &Shared, number: i64) -> Result<Arc<Client>, Reply> {
        let id = ConnectionId(number.cast_unsigned().wrapping_sub(shared.pool.id_base));
        let target = shared.pool.clients.read().get(&id).cloned();
        let name = &self.user()?.name;
        // Another user must neither learn of this one's keys, nor get messages that it does not expect.
        target.filter(|target| target.profile.read().user == *name).ok_or(Reply::error(
            "ERR The client ID you want redirect to does not exist. Both connections must go to the same daemon, as \
             the same user",
        ))
    }

    fn start_tracking(
        &mut self,
        shared: &mut Shared,
        options: Options,
        redirect: Option<Arc<Client>>,
    ) -> Result<(), Reply> {
        let user = self.user()?;
        let mode = options.mode(self.tracked.as_ref().map(|tracked| tracked.mode))?;
        user.check_right(user.rights.read || mode != Mode::Broadcast, "client|tracking")?;
        if !shared.node_level.has(Feature::Tracking) {
            return Err(Failure::level_error().into());
        }
        let mut prefixes = options.prefixes;
        check_overlaps(self.tracked.as_ref().map(|tracked| &tracked.prefixes), &prefixes)?;
        if mode == Mode::Broadcast && prefixes.is_empty() {
            prefixes.push(Bytes::new());
        }
        shared.tracking.join(shared.now, self.client.id, &prefixes, self.exec.is_none())?;
        let mut all = self.tracked.take().map(|tracked| tracked.prefixes).unwrap_or_default();
        all.extend(prefixes);
        self.tracked = Some(Box::new(Tracked {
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

    pub(super) fn stop_tracking(&mut self, shared: &mut Shared) {
        if let Some(tracked) = self.tracked.take() {
            shared.tracking.leave(shared.now, self.client.id, tracked.prefixes.iter());
        }
    }

    /// `CLIENT CACHING`.
    pub(super) fn mark_next_command(&mut self, answer: &[u8]) -> Result<Reply, Reply> {
        let tracked = self.tracked.as_mut().ok_or(Reply::error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ))?;
        match (&*lowercase(answer), tracked.mode) {
            // A transaction is tracked as a whole, and tracking too much is safe.
            (b"yes", Mode::OptIn) if self.exec.is_some() => tracked.is_marked = true,
            (b"no", Mode::OptOut) if self.exec.is_some() => {}
            (b"yes", Mode::OptIn) | (b"no", Mode::OptOut) => tracked.is_next_marked = true,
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

    /// See [`Profile::redirect`](super::clients::Profile::redirect).
    pub(super) fn redirect(&self) -> Option<u64> {
        self.tracked.as_ref().map(|tracked| tracked.redirect.as_ref().map_or(0, |target| target.number))
    }

    /// `CLIENT GETREDIR`.
    pub(super) fn redirect_id(&self) -> Reply {
        Reply::Integer(self.redirect().map_or(-1, u64::cast_signed))
    }

    /// `CLIENT TRACKINGINFO`.
    pub(super) fn tracking_info(&self) -> Reply {
        let flags = self.tracked.as_deref().map_or(vec![("off", true)], |it| {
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
        let prefixes = self.tracked.iter().flat_map(|tracked| &tracked.prefixes).cloned();
        Reply::fields([
            ("flags", Reply::Set(flags.collect())),
            ("redirect", self.redirect_id()),
            ("prefixes", Reply::strings(prefixes)),
        ])
    }
}
