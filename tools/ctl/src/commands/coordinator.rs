//! `coordinator`: shows the directory's leader.

use haystack_status::show::{CoordinatorJson, coordinator_json};
use schemars::JsonSchema;
use serde::Serialize;

use super::status::{View, ask};
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// Prints the current coordinator.
///
/// # Errors
/// If no daemon answers, or no coordinator is known.
pub(crate) fn coordinator(context: &Context) -> Result<Exit, Failure> {
    let view = ask(context)?;
    view.founded()?;
    let Some(known) = view.coordinator() else {
        let said = format!("{} reports no coordinator; see `haystackctl status`", view.base.name);
        return Err(Failure::new(Exit::Unreachable, said));
    };
    context.print(&text(&view), &shape(&view))?;
    Ok(if known.answers { Exit::Done } else { Exit::Unreachable })
}

fn text(view: &View) -> String {
    let Some(known) = view.coordinator() else { return String::new() };
    let node = known.ballot.node;
    let address = view.row(node).map_or_else(|| "address unknown".to_owned(), |row| row.addr.to_string());
    let answers = if known.answers { "" } else { "; UNREACHABLE" };
    format!(
        "{} ({address}), id {node}, coordinator since ballot {}, as seen by {}{answers}",
        view.name_of(node),
        known.ballot.n,
        view.base.name
    )
}

#[derive(Serialize, JsonSchema)]
pub(super) struct CoordinatorReport {
    /// The ID of the cluster.
    cluster: Option<String>,
    /// The version of the partition map.
    epoch: u64,
    /// The name of the reporting node.
    seen_by: String,
    /// The leader of the directory.
    coordinator: Option<CoordinatorJson>,
}

fn shape(view: &View) -> CoordinatorReport {
    CoordinatorReport {
        cluster: view.base.cluster.map(|cluster| cluster.to_string()),
        epoch: view.base.epoch.0,
        seen_by: view.base.name.clone(),
        coordinator: coordinator_json(view),
    }
}

#[cfg(test)]
mod tests {
    use haystack_status::json::to_value;
    use serde_json::json;

    use super::*;
    use crate::fixtures::{ballot, founding, status_of, view_of, without};

    #[test]
    fn the_coordinator_is_shown_with_its_ballot_and_reachability() {
        let id = "01".repeat(16);
        let told = format!("n1 (127.0.0.1:7400), id {id}, coordinator since ballot 1, as seen by n2");
        assert_eq!(text(&view_of([status_of(2)])), told);
        assert_eq!(text(&view_of([without(status_of(2), 1)])), format!("{told}; UNREACHABLE"));
        let mut status = status_of(2);
        status.coordinator = Some(ballot(8, 7));
        let stranger = text(&view_of([status]));
        assert!(stranger.starts_with("07070707 (address unknown), id 0707"), "{stranger}");
    }

    #[test]
    fn coordinator_json_has_the_documented_shape() {
        assert_eq!(
            to_value(&shape(&view_of([without(status_of(2), 1)]))),
            json!({
                "cluster": "09".repeat(16), "epoch": 1, "seen_by": "n2",
                "coordinator": {
                    "id": "01".repeat(16), "name": "n1", "address": "127.0.0.1:7400", "ballot": 1,
                    "answers": false
                }
            })
        );
    }

    #[test]
    fn a_missing_coordinator_is_explained_before_bootstrap() {
        let failure = Failure::from(view_of([founding()]).founded().unwrap_err());
        assert_eq!(failure.exit, Exit::Unreachable);
        let said = "the cluster is not bootstrapped yet: founding: waiting for 127.0.0.3:7400";
        assert_eq!(failure.message, said);
        assert_eq!(view_of([status_of(1)]).founded(), Ok(()));
    }
}
