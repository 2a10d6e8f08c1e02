//! The cache rules, and the memory by rule and by database (docs/operations/applications.md#caches).

use haystack_wire::message::caches::{CacheRules, CacheUsage, RuleUsage};
use schemars::JsonSchema;
use serde::Serialize;

use crate::text::{self, Column, count};
use crate::units::about;
use crate::view::View;

/// The most rules that the status page describes one by one.
const NOTED_RULES_MAX: usize = 8;

fn usage(view: &View) -> Option<&CacheUsage> {
    view.base_details().caches.as_ref()
}

/// The rules in effect.
pub fn rules(view: &View) -> CacheRules {
    let rules = usage(view).into_iter().flat_map(|usage| &usage.rules).map(|it| it.rule.clone());
    CacheRules::new(rules.collect()).unwrap_or_default()
}

/// What one replica of all evictable keys counts towards the memory limit.
pub fn evictable_bytes(view: &View) -> u64 {
    usage(view).into_iter().flat_map(|usage| &usage.rules).map(|it| it.bytes).sum()
}

/// The table of the rules and their evictable keys, followed by the other figures. `None` without rules.
pub fn table(view: &View) -> Option<String> {
    let row = |RuleUsage { rule, keys, bytes }: &RuleUsage| {
        vec![rule.scope.to_string(), rule.policy.name().to_owned(), keys.to_string(), about(*bytes)]
    };
    let usage = usage(view)?;
    let columns = [
        Column::left("cache"),
        Column::left("policy"),
        Column::right("evictable keys"),
        Column::right("memory"),
    ];
    Some(format!("{}\n\n{}", text::table(&columns, usage.rules.iter().map(row)), lines(usage).join("\n")))
}

fn databases(usage: &CacheUsage) -> impl Iterator<Item = DatabaseSize> {
    (0..).zip(&usage.databases).map(|(db, &bytes)| DatabaseSize { db, bytes }).filter(|it| it.bytes > 0)
}

/// The memory by database, and the counters.
fn lines(usage: &CacheUsage) -> Vec<String> {
    let CacheUsage { hits, misses, evictions, .. } = *usage;
    let sizes = Vec::from_iter(databases(usage).map(|it| format!("db{} {}", it.db, about(it.bytes))));
    let sizes =
        (!sizes.is_empty()).then(|| format!("memory by database, for one replica: {}", sizes.join(", ")));
    let ratio = match hits.saturating_add(misses) {
        0 => String::new(),
        all => format!(" ({:.1} %)", 100.0 * hits as f64 / all as f64),
    };
    let missed = if misses == 1 { "1 miss".to_owned() } else { format!("{misses} misses") };
    let counters = format!(
        "since the daemons started: {}{ratio}, {missed}, {}",
        count(hits, "hit"),
        count(evictions, "eviction")
    );
    sizes.into_iter().chain([counters]).collect()
}

/// The lines for the status page.
pub(crate) fn notes(view: &View) -> Vec<String> {
    let Some(usage) = usage(view) else { return Vec::new() };
    let note = |RuleUsage { rule, keys, bytes }: &RuleUsage| {
        format!(
            "cache: {}, {}: {}, {}",
            rule.scope,
            rule.policy.name(),
            count(*keys, "evictable key"),
            about(*bytes)
        )
    };
    let more = (usage.rules.len() > NOTED_RULES_MAX)
        .then(|| "`haystackctl cache list` shows further rules".to_owned());
    usage.rules.iter().take(NOTED_RULES_MAX).map(note).chain(more).chain(lines(usage)).collect()
}

#[derive(Serialize, JsonSchema)]
struct CacheRuleJson {
    /// The database.
    db: u8,
    /// The prefix; empty for the whole database.
    prefix: String,
    /// The eviction policy.
    policy: &'static str,
    /// The number of evictable keys.
    keys: u64,
    /// Their size in one replica.
    bytes: u64,
}

#[derive(Serialize, JsonSchema)]
struct DatabaseSize {
    /// The database.
    db: usize,
    /// Its size in one replica.
    bytes: u64,
}

/// The cache rules and their usage.
#[derive(Serialize, JsonSchema)]
pub struct CachesJson {
    /// The cache rules.
    rules: Vec<CacheRuleJson>,
    /// The sizes of the databases.
    databases: Vec<DatabaseSize>,
    /// The keys that Redis commands have read and found.
    keyspace_hits: u64,
    /// The keys that Redis commands have read and not found.
    keyspace_misses: u64,
    /// The keys that were evicted.
    evicted_keys: u64,
}

/// The `caches` field of a status, which is null without rules.
pub fn json(view: &View) -> Option<CachesJson> {
    let rule = |RuleUsage { rule, keys, bytes }: &RuleUsage| CacheRuleJson {
        db: rule.scope.database.number(),
        prefix: String::from_utf8_lossy(&rule.scope.prefix).into_owned(),
        policy: rule.policy.name(),
        keys: *keys,
        bytes: *bytes,
    };
    usage(view).map(|usage| CachesJson {
        rules: Vec::from_iter(usage.rules.iter().map(rule)),
        databases: databases(usage).collect(),
        keyspace_hits: usage.hits,
        keyspace_misses: usage.misses,
        evicted_keys: usage.evictions,
    })
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::memory::MemoryUsage;

    use super::*;
    use crate::fixtures::{self, status_of, view_of};
    use crate::health::{Health, judge};
    use crate::show::warnings;
    use crate::tests::{text_of, verbose_text_of};

    fn view_with(evictable_bytes: u64) -> View {
        let mut view = view_of([status_of(1)]);
        let own = fixtures::about(&mut view, 1);
        own.memory = Some(MemoryUsage { used: 99 << 20, limit: 100 << 20 });
        own.evictable_bytes = evictable_bytes;
        let details = view.details.get_mut(&view.base.node).unwrap();
        let rule = RuleUsage { rule: "1:a\nb".parse().unwrap(), keys: 7, bytes: evictable_bytes };
        let databases = vec![0, 99 << 20];
        details.caches =
            Some(CacheUsage { rules: vec![rule], databases, hits: 3, misses: 1, ..CacheUsage::default() });
        view
    }

    #[test]
    fn a_full_cache_is_healthy_and_only_protected_data_fills_a_node() {
        let view = view_with(50 << 20);
        assert_eq!((judge(&view).health, warnings(&view)), (Health::Ok, warnings(&view_of([status_of(1)]))));
        let text = verbose_text_of(&view);
        for part in [
            r#"prefix "a\nb" in database 1"#,
            "for one replica: db1 99",
            "3 hits (75.0 %), 1 miss, 0 evictions",
        ] {
            assert!(text.contains(part) && !text_of(&view).contains(part), "{text}");
        }
        assert!(warnings(&view_with(10 << 20)).iter().any(|it| it.contains("approaching its memory limit")));
        assert_eq!(judge(&view_with(0)).health, Health::Degraded);
    }
}
