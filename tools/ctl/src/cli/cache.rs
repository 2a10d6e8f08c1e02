//! Arguments of `cache`.

use bytes::Bytes;
use haystack_wire::message::caches::{NO_EVICTION, Policy, Scope};
use structopt::StructOpt;
use structopt::clap::ArgGroup;

use super::data::Db;

/// Mark databases or prefixes as caches, whose keys are evicted when memory is short
#[derive(Debug, StructOpt)]
pub(crate) enum CacheCommand {
    /// Let the least recently used keys of a database or prefix be evicted, or change a rule's policy
    ///
    /// Where rules overlap, the longest prefix decides. All caches share the memory that other keys leave of `memory_limit`.
    Add(Add),
    /// Remove a rule. Its keys stay, and are no longer evicted; exit 1 if there is no such rule
    Remove(Keys),
    /// List the rules with their keys and memory
    List,
}

// A doc comment here would replace the description of `cache add`.
#[derive(Debug, StructOpt)]
#[structopt(group = ArgGroup::with_name("keys").args(&["given", "prefix"]).multiple(true).required(true))]
pub(crate) struct Keys {
    #[structopt(flatten)]
    db: Db,
    /// Only the keys that begin with this text, in database 0 unless --db is given
    #[structopt(long, value_name = "TEXT", parse(try_from_str = Scope::parse_prefix), allow_hyphen_values = true)]
    prefix: Option<Bytes>,
}

/// Arguments of `cache add`.
#[derive(Debug, StructOpt)]
pub(crate) struct Add {
    #[structopt(flatten)]
    pub(crate) keys: Keys,
    /// `allkeys-lru`, or `volatile-lru` to evict only keys with a time to live. Redis's other names, such as
    /// `allkeys-lfu` and `volatile-random`, also evict the least recently used keys
    #[structopt(long, value_name = "POLICY", default_value = "allkeys-lru", parse(try_from_str = policy))]
    pub(crate) policy: Policy,
}

impl Keys {
    pub(crate) fn scope(&self) -> Scope {
        let mut scope = Scope::of(self.db.get());
        scope.prefix = self.prefix.clone().unwrap_or_default();
        scope
    }
}

fn policy(text: &str) -> Result<Policy, String> {
    if text == NO_EVICTION {
        return Err(
            "a rule cannot exempt keys from another. Use `cache remove`, or `volatile-lru` to keep the keys \
                    that have no time to live"
                .to_owned(),
        );
    }
    text.parse()
}
