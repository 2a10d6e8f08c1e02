//! Warns of the keys, function libraries and cache rules that a grant finds in place, since they may be a former user's.

use std::collections::BTreeSet;

use haystack_client::ListOptions;
use haystack_copy::LibraryOwner;
use haystack_wire::grant::Grant;
use haystack_wire::message::caches::{CacheRules, Scope};

use crate::context::{Context, say};
use crate::failure::Failure;

/// Warns of what the user `name` inherits when its grant changes from `old` to `new`. It refuses nothing, since operators
/// also import or restore an application's data before they add its user.
pub(super) fn warn(name: &str, old: Option<&Grant>, new: &Grant, rules: &CacheRules, context: &Context) {
    let scopes = gained_scopes(old, new);
    let overlaps = |rule: &Scope, gained: &Scope| {
        rule.database == gained.database
            && (rule.prefix.starts_with(&gained.prefix) || gained.prefix.starts_with(&rule.prefix))
    };
    for scope in rules.iter().map(|rule| &rule.scope) {
        if scopes.iter().any(|gained| overlaps(scope, gained)) {
            say(&format!(
                "warning: {scope} is already a cache, so keys of {name} may be evicted. If that rule was for a former \
                 user, remove it with `haystackctl cache remove`"
            ));
        }
    }
    // Users can be changed during an outage too, so a failure is only reported.
    if let Err(failure) = warn_of_keys(name, new, &scopes, context) {
        say(&format!("warning: cannot tell whether {name} finds keys of a former user: {}", failure.message));
    }
}

/// The parts of a confined grant that the earlier one did not cover. A user of all keys is meant to share them.
fn gained_scopes(old: Option<&Grant>, new: &Grant) -> Vec<Scope> {
    let in_database = |database| {
        new.prefixes.iter().map(move |prefix| {
            let mut scope = Scope::of(database);
            scope.prefix = prefix.clone();
            scope
        })
    };
    let is_gained =
        |scope: &Scope| old.is_none_or(|old| old.check_name(scope.database, &scope.prefix).is_err());
    new.databases.iter().filter(|_| new.is_confined()).flat_map(in_database).filter(is_gained).collect()
}

fn warn_of_keys(name: &str, grant: &Grant, scopes: &[Scope], context: &Context) -> Result<(), Failure> {
    if scopes.is_empty() {
        return Ok(());
    }
    let client = context.client()?;
    for scope in scopes {
        let first = client.list_with(ListOptions::prefix(scope.stored_prefix()).keys_only()).next();
        if first.transpose().map_err(|error| context.client_failure(&error, false))?.is_some() {
            say(&format!(
                "warning: {scope} already has keys, which {name} can now use. If they are a former user's, remove them \
                 with `haystackctl delete --db {} --prefix {:?}`",
                scope.database.number(),
                String::from_utf8_lossy(&scope.prefix)
            ));
        }
    }
    for database in BTreeSet::from_iter(scopes.iter().map(|scope| scope.database)) {
        let libraries = client.get(LibraryOwner::of_loads(grant, database).key());
        if libraries.map_err(|error| context.client_failure(&error, false))?.is_some() {
            say(&format!(
                "warning: database {} already has function libraries, which {name} can now read and call. If they are a \
                 former user's, send FUNCTION FLUSH there as {name}",
                database.number()
            ));
        }
    }
    Ok(())
}
