//! Reads and checks cache rules, wherever users write them. A misread rule would evict data that was meant to stay.

use core::str::FromStr;

use bytes::Bytes;

use super::{CacheRule, NO_EVICTION, PREFIX_BYTES_MAX, Policy, Scope};
use crate::database::{Database, reserved_prefix};

/// An unset variable in a script must not make a cache of a whole database.
const EMPTY_PREFIX: &str = "the prefix is empty: for a whole database, give only its number";

impl Scope {
    /// Checks that a rule can have this prefix.
    ///
    /// # Errors
    /// The problem and its remedy.
    pub fn check_prefix(prefix: &[u8]) -> Result<(), String> {
        if prefix.len() > PREFIX_BYTES_MAX {
            Err(format!("the prefix has {} bytes; the maximum is {PREFIX_BYTES_MAX}", prefix.len()))
        } else if prefix.ends_with(b"*") {
            Err("a prefix is not a pattern: omit the `*`".to_owned())
        } else if reserved_prefix(prefix).is_some() {
            Err("keys with this prefix are reserved, and never evicted".to_owned())
        } else {
            Ok(())
        }
    }

    /// Reads a prefix that stands alone, so that no part of it can be meant as a policy or as another rule.
    ///
    /// # Errors
    /// The problem and its remedy.
    pub fn parse_prefix(text: &str) -> Result<Bytes, String> {
        if text.is_empty() {
            return Err(EMPTY_PREFIX.to_owned());
        }
        Self::check_prefix(text.as_bytes()).map(|()| Bytes::copy_from_slice(text.as_bytes()))
    }
}

/// A well-formed `DATABASE[:PREFIX][=POLICY]`, which may still be a mistake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenRule(Result<CacheRule, String>);

impl WrittenRule {
    /// The rule.
    ///
    /// # Errors
    /// If its author probably meant another rule.
    pub fn checked(self) -> Result<CacheRule, String> {
        self.0
    }
}

impl FromStr for WrittenRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scope, policy) = match text.rsplit_once('=') {
            Some((scope, policy)) => (scope, policy.parse()?),
            None => (text, Policy::default()),
        };
        let (number, prefix) = scope.split_once(':').unzip();
        let database = parse_database(number.unwrap_or(scope)).ok_or_else(|| {
            format!(
                "invalid cache {text:?}: give each rule separately, as DATABASE[:PREFIX][=POLICY] with a database from 0 \
                 to 15, such as `1`, `2=volatile-lru` or `0:cache:`"
            )
        })?;
        let scope = Scope { database, prefix: Bytes::copy_from_slice(prefix.unwrap_or("").as_bytes()) };
        Scope::check_prefix(&scope.prefix)?;
        Ok(Self(match prefix.and_then(find_mistake) {
            Some(mistake) => Err(format!("ambiguous cache {text:?}: {mistake}")),
            None => Ok(CacheRule { scope, policy }),
        }))
    }
}

/// Parses `DATABASE[:PREFIX][=POLICY]`, and refuses probable mistakes.
impl FromStr for CacheRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<WrittenRule>()?.checked()
    }
}

fn parse_database(text: &str) -> Option<Database> {
    let text = text.trim();
    text.strip_prefix("db").unwrap_or(text).parse::<u8>().ok().and_then(Database::new)
}

/// Why the text between a rule's `:` and its `=` is probably not meant as a prefix.
fn find_mistake(prefix: &str) -> Option<String> {
    let is_separator = |c: char| matches!(c, ',' | ';') || c.is_whitespace();
    let is_policy =
        |word: &str| word.parse::<Policy>().is_ok() || [NO_EVICTION, "volatile-ttl"].contains(&word);
    let is_rule = |word: &str| word.split([':', '=']).next().and_then(parse_database).is_some();
    let mistake = if prefix.trim().is_empty() {
        return Some(EMPTY_PREFIX.to_owned());
    } else if prefix.split(is_separator).skip(1).any(is_rule) {
        "it looks like a list: give each rule separately"
    } else if prefix.split(|c| is_separator(c) || matches!(c, ':' | '=')).any(is_policy)
        || ["lru", "lfu"].contains(&prefix)
    {
        "a prefix follows `:`, and a policy `=`, as in `1=volatile-lru`"
    } else if prefix.trim_matches(|c| is_separator(c) || matches!(c, '"' | '\'')) != prefix {
        "remove the spaces, separators or quotes around the prefix"
    } else {
        return None;
    };
    Some(format!("{mistake}. If the keys do begin with {prefix:?}, use `haystackctl cache add --prefix`"))
}
