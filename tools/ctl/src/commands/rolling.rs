//! `rolling-check`: whether the next daemon may be restarted.

use serde_json::{Value, json};

use super::status::look;
use super::until::{Goal, Seen, Waited, Watch, wait};
use crate::cli::RollingCheck;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output;

/// Says whether the next daemon may be restarted, or waits until it may.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn rolling_check(asked: &RollingCheck, context: &Context) -> Result<Exit, Failure> {
    let mut connection = context.open_for_status()?;
    look(&mut connection, context.timeout).map_err(|error| context.failure(&error, false))?;
    let waited = if asked.wait {
        wait(&Goal::Restart, &mut connection, context)?
    } else {
        match Watch::look_twice(&Goal::Restart, &mut connection, context) {
            Seen::Reached => Waited::Reached,
            Seen::Left(left, plans, _) => Waited::Open(left.missing(&plans)),
            Seen::Revoked(why) | Seen::Nothing(why) => Waited::Open(vec![why]),
        }
    };
    if context.json {
        output::json(&shape(&waited))?;
    } else if !asked.wait {
        output::line(&text(&waited))?;
    }
    Ok(waited.exit())
}

fn text(waited: &Waited) -> String {
    match waited {
        Waited::Reached => Goal::Restart.reached(),
        Waited::Open(missing) => format!("do not restart a daemon yet:\n- {}", missing.join("\n- ")),
    }
}

fn shape(waited: &Waited) -> Value {
    let missing: &[String] = if let Waited::Open(missing) = waited { missing } else { &[] };
    json!({ "ready": *waited == Waited::Reached, "missing": missing })
}
