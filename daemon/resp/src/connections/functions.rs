//! Finds the code of `FCALL` (docs/internals/redis.md#functions).
//!
//! A call that read its registry in its own transaction would make all calls depend on one key. Each gateway instead
//! keeps copies, and trusts one for less than a [`LEASE`] from the start of the read that confirmed it. A [change] that
//! withdraws code waits out that lease before it replies. A change that only adds code need not wait, because an
//! unknown name is always looked up again.

mod change;
mod reads;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use haystack_commands::functions::{Filter, Function, LEASE, Library, Registry, SHARED, owner};
use haystack_commands::limits::CACHE_BYTES_MAX;
use haystack_commands::protocol::Reply;
use haystack_commands::table::{Code, Command, Kind};
use haystack_wire::Instant;

pub(super) use self::change::{Change, Load};
use self::reads::{Cached, Transfer, versions};
pub(super) use self::reads::{Found, Purpose};
use super::clients::User;
use crate::execution::backend::{Backend, Failure, Outcome, Owner};
use crate::execution::task::Task;

/// The rest of a lease allows for clocks that run at different rates, as in a leader's lease.
const TRUSTED_FOR: Duration = Duration::from_millis(LEASE.as_millis() as u64 * 3 / 4);
/// A call that uses a copy of this age has it confirmed in the background, so that steady callers never wait.
const RENEWED_AFTER: Duration = Duration::from_millis(LEASE.as_millis() as u64 / 4);

/// The registries that a command uses. They were current at some time after its arrival, or within their leases.
#[derive(Debug)]
pub(super) struct View {
    /// The registry of the user's `FUNCTION` commands.
    own: Arc<Registry>,
    /// For a confined user, the registry in which it finds further functions.
    shared: Option<Arc<Registry>>,
}

/// A gateway's copies of registries.
#[derive(Debug, Default)]
pub(super) struct Functions {
    /// By owner.
    copies: BTreeMap<String, Cached>,
    /// The start of the renewal that is in flight, and its owners.
    renewal: Option<(Instant, Vec<String>)>,
    /// What the running lookups share, by the first of their owners.
    transfers: BTreeMap<String, Weak<Transfer>>,
}

/// The owners of the registries in a user's [`View`], in order.
fn owners(user: &User) -> Vec<String> {
    let own = owner(&user.name, user);
    [own].into_iter().chain((own != SHARED).then_some(SHARED)).map(str::to_owned).collect()
}

pub(super) const fn is_call(command: &Command) -> bool {
    matches!(command.kind, Kind::Eval { code: Code::Function, .. })
}

impl View {
    #[inline]
    pub(super) fn find(&self, name: &[u8]) -> Option<(&Library, &Function)> {
        self.own.find(name).or_else(|| self.shared.as_ref()?.find(name))
    }
}

/// `FUNCTION LIST`.
pub(super) fn list(user: &User, view: Option<&View>, filter: &Filter) -> Result<Reply, Reply> {
    // A source may contain data.
    user.check_right(user.rights.read || !filter.with_code, "function|list")?;
    Ok(view.map_or(Reply::Array(Vec::new()), |view| filter.list(&view.own)))
}

impl Functions {
    /// The user's view, if its copies are trusted and have all these functions.
    #[inline]
    pub(super) fn view<'a>(
        &mut self,
        backend: &mut Backend,
        user: &User,
        mut names: impl Iterator<Item = &'a Bytes>,
    ) -> Option<View> {
        let mut age = Duration::ZERO;
        let mut trusted = |owner: &str| {
            let copy = self.copies.get(owner)?;
            age = age.max(backend.now.saturating_since(copy.confirmed?));
            (age < TRUSTED_FOR).then(|| Arc::clone(&copy.registry))
        };
        let own = owner(&user.name, user);
        let shared = if own == SHARED { None } else { Some(trusted(SHARED)?) };
        let view = View { own: trusted(own)?, shared };
        if age >= RENEWED_AFTER && self.renewal.is_none() {
            self.renew(backend, owners(user));
        }
        names.all(|name| view.find(name).is_some()).then_some(view)
    }

    #[cold]
    fn renew(&mut self, backend: &mut Backend, owners: Vec<String>) {
        backend.submit(Owner::Functions, reads::request(&owners, false, false), backend.now + TRUSTED_FOR);
        self.renewal = Some((backend.now, owners));
    }

    pub(super) fn handle_renewal(&mut self, outcome: Outcome) {
        let Some((asked, owners)) = self.renewal.take() else { return };
        for (owner, version) in owners.iter().zip(versions(outcome).unwrap_or_default()) {
            // Otherwise the registry has changed, and the next call reads it.
            if let Some(copy) = self.copies.get_mut(owner) {
                copy.confirmed =
                    (copy.version == version).then(|| copy.confirmed.map_or(asked, |at| at.max(asked)));
            }
        }
    }

    /// The task that reads a user's registries. It transfers only those that differ from the copies.
    pub(super) fn look_up(&mut self, user: &User, purpose: Purpose) -> Task<Result<Found, Failure>> {
        let owners = owners(user);
        let known = owners.iter().map(|owner| self.copies.get(owner).cloned()).collect();
        let transfer = self.transfers.get(&owners[0]).and_then(Weak::upgrade).unwrap_or_else(|| {
            let transfer = Arc::default();
            self.transfers.retain(|_, it| it.strong_count() > 0);
            self.transfers.insert(owners[0].clone(), Arc::downgrade(&transfer));
            transfer
        });
        Task::new(move |io| reads::look_up(io, owners, known, transfer, purpose))
    }

    /// Keeps the result of a lookup, and returns it as a view.
    pub(super) fn handle_found(&mut self, Found(found): Found) -> Option<View> {
        let mut registries = found.iter().map(|(_, copy)| Arc::clone(&copy.registry));
        let view = View { own: registries.next()?, shared: registries.next() };
        for (owner, copy) in found {
            // A slow read must not undo a later one. An unconfirmed copy serves no call, so it may replace any.
            if copy.confirmed.is_none()
                || self.copies.get(&owner).is_none_or(|old| old.confirmed <= copy.confirmed)
            {
                self.copies.insert(owner, copy);
            }
        }
        self.trim(CACHE_BYTES_MAX);
        Some(view)
    }

    /// The numbers of a user's libraries and functions: from a view, or else as last known.
    pub(super) fn counts(&self, user: Option<&User>, view: Option<&View>) -> (usize, usize) {
        let known = || user.and_then(|user| self.copies.get(owner(&user.name, user)));
        let registry = view.map(|view| &view.own).or_else(|| Some(&known()?.registry));
        registry.map_or((0, 0), |it| (it.libraries().len(), it.function_count()))
    }

    /// Forgets the least recently confirmed copies until at most this many bytes remain, and returns how many do.
    pub(super) fn trim(&mut self, capacity: usize) -> usize {
        let mut bytes: usize = self.copies.values().map(|copy| copy.bytes).sum();
        while bytes > capacity
            && let Some((owner, copy)) = self.copies.iter().min_by_key(|(_, copy)| copy.confirmed)
        {
            bytes -= copy.bytes;
            self.copies.remove(&owner.clone());
        }
        bytes
    }
}
