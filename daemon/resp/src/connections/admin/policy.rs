//! `maxmemory-policy`, which shows the widest cache rule in the connection's database, and sets the rule for all of it
//! (docs/reference/redis.md#caches).

use std::time::Duration;

use haystack_commands::protocol::{OK, Reply};
use haystack_wire::Instant;
use haystack_wire::message::caches::{CacheRule, NO_EVICTION, Policy, Scope};
use haystack_wire::message::shared::Change;

use crate::connections::pool::Pool;
use crate::connections::session::Session;
use crate::execution::backend::Failure;
use crate::execution::task::{Call, Io, Task};

/// How long a change waits before it is submitted again, while the coordinator is busy or the nodes store it.
const REPEAT_PAUSE: Duration = Duration::from_millis(20);

/// The policy that lets the most kinds of keys be evicted in the session's database. Among equals it is the first, and
/// thus that of the whole database.
fn widest<'a>(session: &Session, rules: impl Iterator<Item = &'a CacheRule>) -> Option<Policy> {
    let own = rules.filter(|rule| rule.scope.database == session.database);
    own.map(|rule| rule.policy).min_by_key(|policy| policy.is_volatile())
}

fn invalid(problem: &str) -> Reply {
    Reply::error(format!(
        "ERR CONFIG SET failed (possibly related to argument 'maxmemory-policy') - {problem}"
    ))
}

pub(super) fn policy_name(session: &Session, pool: &Pool) -> &'static str {
    widest(session, pool.cache_rules.read().iter()).map_or(NO_EVICTION, Policy::name)
}

/// Returns the task that changes the policy, unless nothing is left to do.
pub(crate) fn set_policy(
    session: &Session,
    pool: &Pool,
    name: &[u8],
    deadline: Instant,
) -> Result<Option<Task<Result<Reply, Failure>>>, Reply> {
    let user = session.user()?;
    let name = String::from_utf8_lossy(&name[..name.len().min(64)]);
    let policy = (!name.eq_ignore_ascii_case(NO_EVICTION))
        .then(|| name.parse())
        .transpose()
        .map_err(|problem: String| invalid(&problem))?;
    let rules = pool.cache_rules.read().clone();
    // A rule deletes the keys of all users.
    let has_right = user.rights.admin && user.rights.write && user.reads_all();
    // Applications set the value that they need whenever they start, and need no right for that. But repeating a change
    // must not succeed before the change itself could.
    let unconfirmed = pool.unconfirmed_policy.clone();
    let may_repeat = has_right && unconfirmed.read().is_some();
    let scope = Scope::of(session.database);
    // An administrator who names the policy of a prefix extends it to the whole database.
    let is_current =
        policy == rules.policy_of(&scope) || !has_right && policy == widest(session, rules.iter());
    if is_current && !may_repeat {
        return Ok(None);
    }
    user.check_right(has_right, "config|set")?;
    let name = policy.map_or(NO_EVICTION, Policy::name);
    session.record_action(&format!("CONFIG SET maxmemory-policy {name} in {scope}"));
    let id = session.client.id;
    let earlier = unconfirmed.write().replace(id);
    let task = Task::new(async move |io| {
        match configure(io, Change::Cache { scope, policy }, deadline).await {
            Err(Failure::Uncertain(_)) => Ok(Reply::error(
                "UNCERTAIN not all nodes have confirmed the policy; see `haystackctl status`, then use `haystackctl cache`",
            )),
            outcome => {
                // A change without effect confirms no earlier one.
                unconfirmed.write().take_if(|latest| *latest == id && (outcome.is_ok() || earlier.is_none()));
                outcome.map(|()| OK)
            }
        }
    });
    Ok(Some(task))
}

/// Succeeds only once every daemon follows the new rule, so that no key is evicted after `noeviction` is confirmed.
async fn configure(io: Io, change: Change, deadline: Instant) -> Result<(), Failure> {
    let mut may_apply = false;
    for change in [change, Change::Confirm] {
        // Both changes may be repeated without harm.
        while let Err(failure) = io.call(Call::Configure(change.clone())).await {
            // A later refusal says nothing about an attempt whose outcome is unknown.
            may_apply |= matches!(failure, Failure::Uncertain(_));
            let is_refused = matches!(failure, Failure::Refused(_)) && change != Change::Confirm;
            if is_refused || deadline <= io.read().now + 2 * REPEAT_PAUSE {
                return Err(if may_apply { Failure::Uncertain(None) } else { failure });
            }
            io.sleep(REPEAT_PAUSE).await;
        }
        may_apply = true;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;
    use crate::{Config, Gateway, Port};

    #[test]
    fn an_unconfirmed_change_delays_the_current_policy() {
        let address = ([127, 0, 0, 1], 7400).into();
        let client = haystack_client_core::Config::new(vec![address]);
        let mut gateway =
            Gateway::in_pool(Pool::new(1), 0, Config::default(), client, Instant::ZERO, Rng::from_u64(1))
                .unwrap();
        let [_, second] = ["allkeys-lru", "noeviction"].map(|policy| {
            let id = gateway.handle_connect(Port::Standalone, address, address).unwrap();
            gateway.handle_input(id, format!("CONFIG SET maxmemory-policy {policy}\n").as_bytes());
            gateway.run(Instant::ZERO, 0);
            id
        });
        assert_eq!(gateway.output(second), b"");
    }
}
