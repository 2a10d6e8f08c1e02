//! Commands that change the cluster.

use haystack_client::GroupId;
use haystack_wire::message::directory::REPLICAS_LIMIT;
use haystack_wire::message::plan::PlanId;
use structopt::StructOpt;

/// The `--plan` and `--wait` flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, StructOpt)]
pub(crate) struct How {
    /// Show the planned moves without changing anything
    #[structopt(long, conflicts_with = "wait")]
    pub(crate) plan: bool,
    /// Wait for completion, up to --timeout if given
    #[structopt(long)]
    pub(crate) wait: bool,
}

/// Arguments of `drain`.
#[derive(Debug, StructOpt)]
pub(crate) struct Leave {
    /// Node names, addresses or ID prefixes. All are checked before any is drained
    #[structopt(value_name = "NODE", required = true)]
    pub(crate) nodes: Vec<String>,
    #[structopt(flatten)]
    pub(crate) how: How,
}

/// Arguments of `remove`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = "NAMES:
    If a dead and a live node share a name, `remove` and the OLD of `replace` select the dead one")]
pub(crate) struct Remove {
    /// Node name, address or ID prefix
    #[structopt(value_name = "NODE")]
    pub(crate) node: String,
    /// Remove the node even if partitions lose their majority, and with it their data
    #[structopt(long)]
    pub(crate) accept_data_loss: bool,
    #[structopt(flatten)]
    pub(crate) how: How,
}

/// Arguments of `keep`.
#[derive(Debug, StructOpt)]
pub(crate) struct Keep {
    /// Node name, address or ID prefix
    #[structopt(value_name = "NODE")]
    pub(crate) node: String,
}

/// Arguments of `replace`.
#[derive(Debug, StructOpt)]
pub(crate) struct Replace {
    /// Node to replace (name, address or ID prefix)
    #[structopt(value_name = "OLD")]
    pub(crate) old: String,
    /// Replacement node (name, address or ID prefix)
    #[structopt(value_name = "NEW")]
    pub(crate) new: String,
    #[structopt(flatten)]
    pub(crate) how: How,
}

/// Set the replication factor
#[derive(Debug, StructOpt)]
pub(crate) enum SetCommand {
    /// Set the number of replicas per partition
    Replicas(SetReplicas),
}

/// Arguments of `set replicas`.
#[derive(Debug, StructOpt)]
pub(crate) struct SetReplicas {
    /// Replica count, 1 to 9. With fewer than 3, losing one node can lose data
    #[structopt(value_name = "N", parse(try_from_str = replicas), allow_hyphen_values = true)]
    pub(crate) replicas: u32,
    #[structopt(flatten)]
    pub(crate) how: How,
}

/// Arguments of `split`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = "REPEATING:
    Unlike the other changes of nodes and partitions, `split` is not idempotent: a repeated command splits again")]
pub(crate) struct Split {
    /// Partition number, as listed by `partitions`
    #[structopt(value_name = "PARTITION", parse(try_from_str = partition), allow_hyphen_values = true)]
    pub(crate) partition: GroupId,
    #[structopt(flatten)]
    pub(crate) how: How,
}

/// Arguments of `transfer-leader`.
#[derive(Debug, StructOpt)]
pub(crate) struct TransferLeader {
    /// Partition number, as listed by `partitions`, or `directory`
    #[structopt(value_name = "PARTITION", parse(try_from_str = group), allow_hyphen_values = true)]
    pub(crate) group: GroupId,
    /// New leader, which must hold a replica (name, address or ID prefix)
    #[structopt(value_name = "NODE")]
    pub(crate) node: String,
}

/// Arguments of `recover`.
#[derive(Debug, StructOpt)]
pub(crate) struct Recover {
    /// Partition number or `directory` [default: all that have lost their majority]
    #[structopt(value_name = "PARTITION", parse(try_from_str = group), allow_hyphen_values = true)]
    pub(crate) group: Option<GroupId>,
    /// Continue from the most complete reachable replica; without this flag, only show the plan
    #[structopt(long)]
    pub(crate) apply: bool,
    /// Confirm that writes held only by other replicas are permanently lost; required with --apply
    #[structopt(long)]
    pub(crate) accept_data_loss: bool,
    /// Recreate partitions without a reachable replica as EMPTY, permanently losing their data
    #[structopt(long)]
    pub(crate) accept_empty: bool,
    /// Let a restarted main site serve without the other site. If that site was promoted, the new writes are lost
    #[structopt(long, conflicts_with_all = &["group", "apply", "accept-data-loss", "accept-empty"])]
    pub(crate) not_promoted: bool,
}

/// Arguments of `plans`.
#[derive(Debug, StructOpt)]
pub(crate) struct Plans {
    /// Wait until all plans are complete, up to --timeout if given
    #[structopt(long)]
    pub(crate) wait: bool,
}

/// Arguments of `abort`.
#[derive(Debug, StructOpt)]
pub(crate) struct Abort {
    /// Plan number, as listed by `plans`. Its move is not planned again for five minutes, unless a later command or failure
    /// needs it, or the coordinator changes
    #[structopt(value_name = "PLAN", parse(try_from_str = plan), allow_hyphen_values = true)]
    pub(crate) plan: PlanId,
}

/// Show or change cluster-wide settings
#[derive(Debug, StructOpt)]
pub(crate) enum ConfigCommand {
    /// Show one setting or all of them
    Get(ConfigGet),
    /// Change a setting
    Set(ConfigSet),
}

/// Arguments of `config get`.
#[derive(Debug, StructOpt)]
pub(crate) struct ConfigGet {
    /// Setting name [default: all]
    #[structopt(value_name = "KEY")]
    pub(crate) key: Option<String>,
}

/// Arguments of `config set`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = crate::settings::help())]
pub(crate) struct ConfigSet {
    /// Setting name
    #[structopt(value_name = "KEY")]
    pub(crate) key: String,
    /// New value. Durations look like `30s`, and sizes like `10MiB`
    #[structopt(value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) value: String,
}

/// Arguments of `rolling-check`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = "WARNINGS:
    The check warns of impaired hosts, differing keys and failed reloads, but does not wait for them")]
pub(crate) struct RollingCheck {
    /// Check that all daemons of a host may restart together: of any one host, or of the host with this name or IP address
    #[structopt(long, value_name = "HOST")]
    pub(crate) host: Option<Option<String>>,
    /// Wait until a restart is safe, up to --timeout if given
    #[structopt(long)]
    pub(crate) wait: bool,
}

/// Complete an upgrade of the cluster
#[derive(Debug, StructOpt)]
pub(crate) enum UpgradeCommand {
    /// Raise the feature level to the highest that all nodes support. No node can be rolled back afterwards. The cluster
    /// does this by itself 24 hours after an upgrade, unless the setting `auto_finalize` is `no`
    Finalize,
}

pub(super) fn replicas(text: &str) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| (1..=REPLICAS_LIMIT as u32).contains(count));
    count.ok_or_else(|| format!("invalid replica count `{text}`: use a number from 1 to {REPLICAS_LIMIT}"))
}

fn partition(text: &str) -> Result<GroupId, String> {
    let group = text.parse().ok().filter(|number| *number > 0).map(GroupId);
    group.ok_or_else(|| format!("invalid partition `{text}`: use a number listed by `partitions`"))
}

fn group(text: &str) -> Result<GroupId, String> {
    if text == "directory" { Ok(GroupId::DIRECTORY) } else { partition(text) }
}

fn plan(text: &str) -> Result<PlanId, String> {
    text.parse().map(PlanId).map_err(|_| format!("invalid plan `{text}`: use a number listed by `plans`"))
}
