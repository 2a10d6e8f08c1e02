//! Tells which keys either side may have evicted during a transfer.
//!
//! A key that was evicted looks like one that was deleted, or never copied. It is taken as evicted only if a policy covers
//! it, and its side's count of evictions has changed since the transfer began.

use haystack_client::AdminTarget;
use haystack_wire::database::Database;
use haystack_wire::message::caches::{CacheRules, CacheUsage, Scope};
use redis::{InfoDict, cmd};

use super::server::Server;
use crate::context::Context;
use crate::failure::Failure;

/// The keys that Redis may have evicted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RedisEvictions {
    None,
    Expiring,
    Any,
}

impl RedisEvictions {
    pub(super) fn ask(server: &mut Server) -> Result<Self, Failure> {
        let info: InfoDict = server.query(&cmd("INFO"))?;
        Ok(match info.get::<String>("maxmemory_policy") {
            _ if info.get("evicted_keys") == server.endpoint.first_evictions.get() => Self::None,
            Some(policy) if policy.starts_with("allkeys") => Self::Any,
            Some(policy) if policy.starts_with("volatile") => Self::Expiring,
            _ => Self::None,
        })
    }

    pub(super) fn covers(self, has_ttl: bool) -> bool {
        self == Self::Any || self == Self::Expiring && has_ttl
    }
}

/// The keys that the cluster may have evicted.
pub(super) struct ClusterEvictions {
    rules: CacheRules,
    /// The count of evictions when the transfer began.
    first_count: u64,
    has_evicted: bool,
}

impl ClusterEvictions {
    pub(super) fn begin(context: &Context) -> Result<Self, Failure> {
        let usage = usage(context)?;
        Ok(Self { rules: rules_of(&usage), first_count: usage.evictions, has_evicted: false })
    }

    /// Like [`Self::update`], and also learns of the rules that were added meanwhile.
    pub(super) fn update_rules(&mut self, context: &Context) -> Result<(), Failure> {
        let usage = usage(context)?;
        if !usage.rules.is_empty() {
            self.rules = rules_of(&usage);
            self.has_evicted |= usage.evictions != self.first_count;
        }
        Ok(())
    }

    /// Whether a rule is about all keys with `prefix`, and lets them be evicted.
    pub(super) fn has_rule_for(&self, database: Database, prefix: &[u8], has_ttl: bool) -> bool {
        self.is_cached(&[database.prefix(), prefix].concat(), has_ttl)
    }

    /// Learns of the evictions so far.
    pub(super) fn update(&mut self, context: &Context) -> Result<(), Failure> {
        if !self.has_evicted && !self.rules.is_empty() {
            self.has_evicted = usage(context)?.evictions != self.first_count;
        }
        Ok(())
    }

    /// Whether a key with `prefix` may be among the evicted ones.
    pub(super) fn has_evicted_in(&self, database: Database, prefix: &[u8]) -> bool {
        let overlaps = |scope: &Scope| scope.prefix.starts_with(prefix) || prefix.starts_with(&scope.prefix);
        self.has_evicted
            && self.rules.iter().any(|rule| rule.scope.database == database && overlaps(&rule.scope))
    }

    /// Whether a rule lets a stored key be evicted.
    pub(super) fn is_cached(&self, key: &[u8], has_ttl: bool) -> bool {
        self.rules.covers(key, || has_ttl)
    }

    pub(super) fn covers(&self, key: &[u8], has_ttl: bool) -> bool {
        self.has_evicted && self.is_cached(key, has_ttl)
    }
}

fn rules_of(usage: &CacheUsage) -> CacheRules {
    CacheRules::new(usage.rules.iter().map(|it| it.rule.clone()).collect()).unwrap_or_default()
}

fn usage(context: &Context) -> Result<CacheUsage, Failure> {
    let mut connection = context.open_for_status()?;
    let status = connection.status_of(AdminTarget::Any).map_err(|error| context.failure(&error, false))?;
    Ok(connection.details_of(status.node).and_then(|details| details.caches).unwrap_or_default())
}
