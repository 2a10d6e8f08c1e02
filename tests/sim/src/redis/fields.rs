//! Hash fields with a time to live. A field without a deadline never vanishes, and an expired one neither lingers nor returns.
//!
//! Each field has one client, which gives it up after an unknown outcome. Some clients share a hash, so that others' fields
//! expire between their reads and their commits. The model of the log checks that no field expires early.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::Connection;
use super::replies::{number, unexpected};
use super::sightings::Sighting;
use super::units;
use crate::check::{Check, Violation, ensure};
use crate::scenario::MILLIS;

const TTL_MAX_MS: u64 = 1_500;
/// The most further fields that one command sets. That many take a large commit in some seeds.
const NEIGHBORS_MAX: u64 = 150;
const STEPS_MAX: u64 = 8;
/// The replies of `HPTTL`.
const NO_FIELD: i64 = -2;
const NO_DEADLINE: i64 = -1;

/// A field as its client last knew it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent,
    Lasting(i64),
    /// A value, and the time to live that it was given.
    Expiring(i64, i64),
}

impl State {
    /// Whether a field in this state may be found with this value and time to live.
    fn allows(self, value: i64, ttl_ms: i64) -> bool {
        match self {
            Self::Absent => (value, ttl_ms) == (0, NO_FIELD),
            Self::Lasting(own) => (value, ttl_ms) == (own, NO_DEADLINE),
            Self::Expiring(own, given) => {
                value == own && (0..=given).contains(&ttl_ms) || Self::Absent.allows(value, ttl_ms)
            }
        }
    }
}

struct Field {
    key: String,
    name: u64,
    state: State,
    is_shared: bool,
    /// When its time to live had begun at the latest.
    renewed_at: u64,
}

pub(super) async fn work(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    while io.think().await {
        let is_shared = io.dice.coin();
        let key = format!("{prefix}fields{}", if is_shared { 0 } else { io.dice.u64() });
        let mut field = Field { key, name: io.dice.u64(), state: State::Absent, is_shared, renewed_at: 0 };
        for _ in 0..io.dice.range(2, STEPS_MAX) {
            if !step(&mut io, prefix, &mut field).await? || !io.think().await {
                break;
            }
        }
        units::run(&mut io, &[format!("HDEL {} {}", field.key, field.name)]).await?;
    }
    Ok(())
}

/// Draws a command, and the state to which it leads from the state that it finds.
fn draw(io: &mut Connection, prefix: &str, field: &Field) -> (String, Box<dyn Fn(State) -> State>) {
    let Field { key, name, .. } = field;
    let ttl = io.dice.magnitude(1, TTL_MAX_MS) as i64;
    let renewed = move |state| match state {
        State::Absent => State::Absent,
        State::Lasting(value) | State::Expiring(value, _) => State::Expiring(value, ttl),
    };
    match if field.state == State::Absent && io.dice.coin() { 0 } else { io.dice.below(9) } {
        0 | 1 => {
            let count = io.dice.magnitude(1, NEIGHBORS_MAX);
            let neighbors = String::from_iter((1..count).map(|at| format!(" n{at} 1")));
            let line = format!("HSETEX {key} PX {ttl} FIELDS {count} {name} 1{neighbors}");
            (line, Box::new(move |_| State::Expiring(1, ttl)))
        }
        2 => (format!("HSET {key} {name} 7"), Box::new(|_| State::Lasting(7))),
        3 => (format!("HPEXPIRE {key} {ttl} FIELDS 1 {name}"), Box::new(renewed)),
        4 => (format!("HGETEX {key} PX {ttl} FIELDS 1 {name}"), Box::new(renewed)),
        5 => {
            let persisted =
                |state| if let State::Expiring(value, _) = state { State::Lasting(value) } else { state };
            (format!("HPERSIST {key} FIELDS 1 {name}"), Box::new(persisted))
        }
        6 | 7 if !field.is_shared => {
            (format!("RENAME {key} {prefix}fields{}", io.dice.u64()), Box::new(|it| it))
        }
        _ => {
            let incremented = |state| match state {
                State::Absent => State::Lasting(1),
                State::Lasting(value) => State::Lasting(value + 1),
                State::Expiring(value, given) => State::Expiring(value + 1, given),
            };
            (format!("HINCRBY {key} {name} 1"), Box::new(incremented))
        }
    }
}

/// Reads the field and changes it in one unit. Returns whether its state is still known.
async fn step(io: &mut Connection, prefix: &str, field: &mut Field) -> Result<bool, Violation> {
    if let State::Expiring(_, given) = field.state {
        // About half of the commands come just before the deadline or after it.
        let pause = io.dice.below(2) * given as u64 * MILLIS;
        let margin = io.dice.magnitude(1, 20 * MILLIS);
        io.sleep(pause.saturating_sub(margin)).await;
    }
    let (line, next) = draw(io, prefix, field);
    let Field { key, name, state, .. } = &*field;
    // Only a lone `HSET` can be a blind write.
    let is_lone = line.starts_with("HSET ") && io.dice.coin();
    let lines = [format!("HGET {key} {name}"), format!("HPTTL {key} FIELDS 1 {name}"), line.clone()];
    let start = io.now();
    let replies = match units::run(io, &lines[if is_lone { 2 } else { 0 }..]).await? {
        (WriteOutcome::Applied, replies) => replies,
        (outcome, _) => return Ok(outcome == WriteOutcome::Never),
    };
    let mut found = *state;
    if let [value, ttl_ms, _] = &replies[..] {
        let value = number(value)?;
        let ttl_ms = number(ttl_ms)?;
        ensure!(
            state.allows(value, ttl_ms),
            Expiry,
            "{lines:?} found {value} with {ttl_ms} ms after {state:?}"
        );
        if let (State::Expiring(_, given), 0..) = (found, ttl_ms) {
            let life = field.renewed_at..start;
            io.ledger().sightings.push(Sighting {
                field: format!("{key} {name}"),
                life,
                ttl_ms: given as u64,
            });
        }
        if ttl_ms == NO_FIELD && found != State::Absent {
            io.ledger().count("fields_found_expired");
            found = State::Absent;
        }
    }
    field.state = next(found);
    if ["HSETEX", "HPEXPIRE", "HGETEX"].iter().any(|name| line.starts_with(name)) {
        field.renewed_at = io.now();
    }
    match (line.strip_prefix("RENAME "), &replies[replies.len() - 1]) {
        (Some(_), Reply::Error(text)) if text == "ERR no such key" && found == State::Absent => {}
        (_, error @ Reply::Error(_)) => return Err(unexpected(error)),
        (Some(keys), _) => field.key = keys.split(' ').skip(1).collect(),
        (None, _) => {}
    }
    Ok(true)
}
