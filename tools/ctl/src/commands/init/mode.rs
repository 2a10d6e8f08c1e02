//! Chooses the storage mode of a new config: durable, or in memory only.

use super::files::CLUSTER_KEY;
use crate::cli::Init;
use crate::commands::status::{self, View};
use crate::context::{Context, read_keys, say};
use crate::failure::Failure;

/// Whether the config is for memory mode. Unless `--in-memory` is given, a joining node asks its cluster.
///
/// # Errors
/// If the cluster key cannot be read.
pub(super) fn is_in_memory(asked: &Init, context: &Context) -> Result<bool, Failure> {
    if asked.in_memory || !asked.join {
        return Ok(asked.in_memory);
    }
    let keys = read_keys(&asked.dir.join(CLUSTER_KEY))?;
    match status::ask_one(&Context { addresses: asked.hosts.clone(), ..context.with_keys(keys) }) {
        Ok(view) if has_durable_node(&view) => Ok(false),
        Ok(_) => {
            say("the cluster keeps its data in memory only, so this node does too");
            Ok(true)
        }
        // A provisioning tool may prepare a host before the cluster runs. The durable mode never loses data.
        Err(_) => {
            say(&format!(
                "warning: no status from {}, so the cluster's mode is unknown, and this node is durable. If the \
                 cluster is in memory mode, add `durable = false` to the config. If it is running, check the address, \
                 the firewall and {CLUSTER_KEY}",
                asked.hosts.join(", ")
            ));
            Ok(false)
        }
    }
}

/// A cluster with nodes of both modes is being converted, and counts as durable. Before bootstrap there are no members, so
/// the node that answered decides.
fn has_durable_node(view: &View) -> bool {
    view.members().filter_map(|row| row.node).chain([view.base.node]).any(|node| node.is_durable())
}
