//! `cache`: changes and lists the cache rules (docs/operations/applications.md#caches).

use haystack_status::caches;
use haystack_wire::message::caches::{CacheRule, Policy, Scope};
use haystack_wire::message::shared::Change;
use schemars::JsonSchema;
use serde::Serialize;

use super::shared::Editor;
use super::status;
use crate::cli::CacheCommand;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// Runs a subcommand.
///
/// # Errors
/// If the cluster does not answer, or refuses the change.
pub(crate) fn cache(command: &CacheCommand, context: &Context) -> Result<Exit, Failure> {
    match command {
        CacheCommand::Add(asked) => change(asked.keys.scope(), Some(asked.policy), context),
        CacheCommand::Remove(keys) => change(keys.scope(), None, context),
        CacheCommand::List => list(context),
    }
}

#[derive(Serialize, JsonSchema)]
struct NoRulesJson {
    /// Always empty.
    rules: [(); 0],
}

fn list(context: &Context) -> Result<Exit, Failure> {
    let view = status::ask(context)?;
    view.founded()?;
    match caches::table(&view) {
        Some(_) if context.json => output::json(&caches::json(&view))?,
        None if context.json => output::json(&NoRulesJson { rules: [] })?,
        Some(table) => output::line(&table)?,
        None => say(
            "there are no cache rules, so no key is ever evicted. Add one with `haystackctl cache add --db N`",
        ),
    }
    Ok(Exit::Done)
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RuleChangeJson {
    /// The database.
    db: u8,
    /// The prefix; empty for the whole database.
    prefix: String,
    /// The new policy, or null if the rule was removed.
    policy: Option<&'static str>,
    /// The earlier policy, or null if there was no rule.
    previous: Option<&'static str>,
}

fn change(scope: Scope, policy: Option<Policy>, context: &Context) -> Result<Exit, Failure> {
    let (mut editor, view) = Editor::open_with_view(context)?;
    let rules = caches::rules(&view);
    // The answering daemon may not know of a rule yet, so even a removal that seems needless goes to the coordinator.
    editor.change_with(|_, _, _| Ok(Some(Change::Cache { scope: scope.clone(), policy })))?;
    editor.confirm("Until it reaches the cluster again, a node follows the rules that it had");
    let previous = rules.policy_of(&scope);
    let remaining = rules.with(&scope, None).unwrap_or_default();
    let outer = remaining.position(&scope.stored_prefix()).map(|at| &remaining[at].scope);
    say(&match (policy, previous, outer) {
        (Some(policy), ..) => {
            let keys = if policy.is_volatile() { "keys with a time to live" } else { "keys" };
            let before = match previous {
                None => ", existing ones included",
                Some(previous) if previous == policy => ", as before",
                Some(previous) => &format!(". The policy was {}", previous.name()),
            };
            format!(
                "{scope} is a cache ({}): its least recently used {keys} are evicted when memory is short{before}",
                policy.name()
            )
        }
        (None, None, _) => format!("there is no rule for {scope}. `haystackctl cache list` shows the rules"),
        (None, Some(_), Some(outer)) => {
            format!("removed the rule for {scope}. The rule for {outer} still covers its keys")
        }
        (None, Some(_), None) => {
            format!("removed the rule for {scope}. Its keys stay, and this rule no longer evicts them")
        }
    });
    // `--prefix` is literal, but people also write the syntax of `init --cache` there.
    let prefix = String::from_utf8_lossy(&scope.prefix);
    let is_literal = prefix.parse::<CacheRule>().is_err() && !prefix.contains([',', '=']);
    if policy.is_some() && !is_literal {
        say(&format!(
            "warning: this covers only keys that begin with exactly {prefix:?}. Give the database with --db, the policy \
             with --policy, and each prefix in its own command"
        ));
    }
    if context.json {
        output::json(&RuleChangeJson {
            db: scope.database.number(),
            prefix: prefix.into_owned(),
            policy: policy.map(Policy::name),
            previous: previous.map(Policy::name),
        })?;
    }
    Ok(if policy.or(previous).is_some() { Exit::Done } else { Exit::No })
}
