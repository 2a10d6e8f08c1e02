//! The coordinator's checks before it raises the feature level, changes a setting, or begins or ends a restore.

use haystack_wire::history::{RESTORABLE_MAX, covering, first_of};
use haystack_wire::ids::NodeId;
use haystack_wire::level::Level;
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};
use haystack_wire::message::maintenance::{ClusterMode, Maintenance, Restore};
use haystack_wire::message::splitting::{ModeSetting, PARTITION_SIZE_MIN};
use haystack_wire::unlisted_variant;

/// The mode after `client`'s request, and a description of the result. `supported` gives a node's highest feature level.
///
/// # Errors
/// Why the request is refused, and the remedy.
pub fn next_mode(
    map: &PartitionMap,
    mode: ClusterMode,
    request: Maintenance,
    client: NodeId,
    supported: impl Fn(NodeId) -> Level,
) -> Result<(ClusterMode, String), String> {
    match request {
        Maintenance::RaiseLevel { level } if mode.level.includes(Level::new(level)) => {
            Ok((mode, format!("the feature level is already {}", mode.level)))
        }
        Maintenance::RaiseLevel { level } => {
            let level = Level::new(level);
            // A node without the oldest level cannot take part anyway, so a dead member does not hold that level up.
            let behind = map.nodes.iter().filter(|record| {
                record.state != NodeState::Gone
                    && !supported(record.info.node).max(Level::OLDEST).includes(level)
            });
            let names: Vec<&str> = behind.map(|record| record.info.name.as_str()).collect();
            if !names.is_empty() {
                return Err(format!(
                    "feature level {level} is not known to be supported by {}: upgrade and start these nodes, or remove them \
                     with `haystackctl remove`",
                    names.join(", ")
                ));
            }
            Ok((ClusterMode { level, ..mode }, format!("the feature level is now {level}")))
        }
        Maintenance::BeginRestore { .. } if !client.is_restorer() => {
            Err("this connection was not opened for a restore: use `haystackctl restore`".to_owned())
        }
        Maintenance::BeginRestore { backup, history } => {
            if mode.restore.is_some_and(|restore| restore.backup != backup) {
                return Err("the restore of another backup is unfinished: complete it, or use a new cluster"
                    .to_owned());
            }
            // Start at or above every existing history, so that a partition with a higher history must be one that this
            // restore has verified to be empty.
            let history =
                mode.restore.map_or(covering(history, map.newest_history()), |restore| restore.history);
            if first_of(history) > RESTORABLE_MAX {
                return Err(format!(
                    "the backup's history {history} begins above the limit of {RESTORABLE_MAX}"
                ));
            }
            Ok((
                ClusterMode { restore: Some(Restore { backup, history, client }), ..mode },
                "the restore has begun".to_owned(),
            ))
        }
        Maintenance::EndRestore if mode.restore.is_some_and(|restore| restore.client != client) => {
            Err("another client has taken over the restore".to_owned())
        }
        Maintenance::EndRestore => {
            // A restore writes only once every partition is above its floor. One that ends earlier has failed.
            let is_complete = |restore: Restore| map.partitions.iter().all(|it| it.history > restore.history);
            let awaits_restore = mode.awaits_restore && !mode.restore.is_some_and(is_complete);
            Ok((ClusterMode { restore: None, awaits_restore, ..mode }, "the restore has ended".to_owned()))
        }
        Maintenance::NewHistory { .. } => Err("send this request to the partition's leader".to_owned()),
        _ => unlisted_variant(),
    }
}

/// The mode after an operator has decided to start empty instead of restoring a backup, and a description of the result.
///
/// # Errors
/// If a restore has begun.
pub fn mode_without_restore(mode: ClusterMode) -> Result<(ClusterMode, String), String> {
    if mode.restore.is_some() {
        return Err(
            "a restore is unfinished: resume it with `haystackctl restore` and the same file".to_owned()
        );
    }
    let done = "the cluster no longer awaits a restore, and serves clients".to_owned();
    Ok((ClusterMode { awaits_restore: false, ..mode }, done))
}

/// The mode after a change of a setting, and a description of the result.
///
/// # Errors
/// Why the change is refused, and the remedy.
pub fn mode_with_setting(mode: ClusterMode, setting: ModeSetting) -> Result<(ClusterMode, String), String> {
    let mode = mode.with(setting);
    let done = match setting {
        ModeSetting::PartitionSize(Some(..PARTITION_SIZE_MIN)) => {
            return Err(format!("partition_size must be at least {PARTITION_SIZE_MIN} bytes"));
        }
        ModeSetting::ReadLease(None) => {
            "each daemon follows its own config file, and has no leases unless that sets read_lease"
        }
        ModeSetting::ReadLease(Some(0)) => "reads consult a majority",
        ModeSetting::ReadLease(Some(LEASE_MIN..=LEASE_MAX)) => {
            "leaders serve reads alone, and one whose clock stops can return stale data"
        }
        ModeSetting::ReadLease(_) => {
            return Err(format!("read_lease must be 0 or {LEASE_MIN} to {LEASE_MAX} milliseconds"));
        }
        _ if mode.splitting.auto_split => "partitions are split automatically",
        _ => "partitions are split only on request while auto_split is off",
    };
    Ok((mode, done.to_owned()))
}
