//! The coordinator's checks of a change of the shared configuration.
//!
//! `daemon/core/src/node/control/cluster/shared.rs` describes the record, and how it reaches the nodes.
//!
//! # Changes
//!
//! A change names the value that it replaces. The coordinator checks that value only while the directory has applied its
//! whole log, and then proposes the complete next version. Two concurrent changes therefore cannot undo each other: the
//! later one is told to read again. A removed user keeps an entry, because an old file could otherwise bring that user
//! back.
//!
//! # Key rotation
//!
//! A rotation adds a key, makes it primary, and removes the old one. Before each step, the coordinator checks that every
//! node has the previous step on disk, and that its keys fit the next step in both directions. The nodes may then take the
//! step in any order, and restart at any time.
//!
//! The new key is derived from the old one and a random seed. It therefore never crosses a client's link, and an
//! administrator's client key cannot be turned into a cluster key. The record lists the retired keys. A key file with a key
//! that the record has never seen is newer than the record, and applies unless it also has a retired key.
//!
//! # Scheduled backups
//!
//! Every run of `backup --scheduled` reports its host's schedule, whether the host has a `copy` command, and which of its
//! backups still exist. The command itself stays on the host, so no client key can make a host run a program. A run holds a
//! lease while it takes a backup. It then adds the place, the copy or the failure to a *ledger* of the last 64 backups.
//!
//! `wire/src/message/shared/verdict.rs` derives from the ledger which backup counts, and when the next is overdue. The runs
//! use that verdict too, so a backup that stops counting is taken again.
//!
//! - A backup counts if it was copied. If no copy is required, it also counts if it existed at its host's last run and that
//!   host responds under the same node ID. A host with a new ID may have lost its disks, until its next run says otherwise.
//! - The schedule and the need for a copy outlast the only host that had them. Otherwise the removal of that host would end
//!   the backups silently.
//! - Until a host reports, a daemon that has a `backup.conf` beside its config presumes the default schedule, counted from
//!   the bootstrap. A timer that never runs is thus noticed.

use std::sync::Arc;

use haystack_instrument::mutated;
use haystack_instrument::mutation::Mutations;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::ClusterId;
use haystack_wire::keys::{KEY_BYTES, KeyId, KeyRing};
use haystack_wire::level::Feature;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::caches::{CacheRules, Scope};
use haystack_wire::message::roles::is_zone_list;
use haystack_wire::message::shared::{
    Change, Holding, MEMORY_LIMIT_MIN, RETIRED_KEYS_MAX, Ring, Rotation, SETTINGS_LIMIT, SHARED_BYTES_MAX,
    SharedConfig, User, UserEntry,
};

use crate::machine::{DirectoryCommand, DirectoryMachine};

/// What the coordinator knows when it checks a change.
#[derive(Debug)]
pub struct Situation<'a> {
    /// The directory.
    pub directory: &'a DirectoryMachine,
    /// Whether the directory has applied its whole log. Only then does a new entry follow exactly the checked state.
    pub is_settled: bool,
    /// The newest version that this node knows. After a forced recovery, it can be newer than the directory's.
    pub newest: &'a SharedConfig,
    /// The keys in effect on this node.
    pub keys: &'a KeyRing,
    /// Every node of the cluster, including this one.
    pub nodes: Vec<Holder<'a>>,
    /// The wall clock, in milliseconds since 1970.
    pub unix_ms: Option<u64>,
    /// The rules that a test breaks.
    pub mutations: Mutations,
}

/// A node, and what it has reported.
#[derive(Debug)]
pub struct Holder<'a> {
    /// Its name.
    pub name: String,
    /// `None` if it does not answer.
    pub holding: Option<&'a Holding>,
    /// Whether gossip has it as alive. After its restart, gossip can say so before this node has a link to it.
    pub is_alive: bool,
}

/// The command that makes a change.
///
/// # Errors
/// The reply, if no command is needed or allowed.
pub fn command_for(change: &Change, situation: &Situation<'_>) -> Result<DirectoryCommand, AdminReply> {
    let Situation { directory, newest, .. } = *situation;
    if !situation.is_settled && !mutated!(situation, ChangeUnsettled) {
        return Err(AdminReply::Again("another change is being decided".to_owned()));
    }
    if let Change::Settings { expected, new } = change {
        expect(directory.map().map(|map| &map.settings), Some(expected))?;
        return Ok(DirectoryCommand::Set(*new));
    }
    // A coordinator of the previous release would drop what such a level lacks. The nodes are about to raise it.
    let level = directory.mode().level;
    if !level.is_served() && !level.may_hide_keys() {
        return Err(AdminReply::Again("the feature level is being raised".to_owned()));
    }
    // A forced recovery can lose versions that an absent node still has. Counting by the clock keeps later ones higher.
    let version = (newest.version + 1).max(situation.unix_ms.unwrap_or(0));
    let mut next = successor(directory, newest, version);
    match change {
        Change::User { new: Some(new), .. }
            if new.user.is_suspended && !level.has(Feature::SuspendedUsers) =>
        {
            return Err(AdminReply::Refused(User::SUSPENSION_NEEDS_LEVEL.to_owned()));
        }
        Change::User { name, expected, new } => {
            expect(newest.entry(name), expected.as_ref())?;
            set_user(&mut next.users, name, new.as_ref()).map_err(AdminReply::Refused)?;
        }
        Change::MemoryLimit(Some(..MEMORY_LIMIT_MIN)) => {
            return Err(AdminReply::Refused(format!(
                "memory_limit must be at least {MEMORY_LIMIT_MIN} bytes"
            )));
        }
        Change::MemoryLimit(limit) => next.memory_limit = *limit,
        Change::Rotate { expected, seed, skips_absent } => {
            expect(&situation.keys.cluster_keys().collect::<Vec<_>>(), expected)?;
            let ring = next_ring(newest.ring.as_ref(), situation.keys, seed).map_err(AdminReply::Refused)?;
            if !mutated!(situation, RotationUnchecked) {
                check_nodes(situation, &ring, *skips_absent)?;
            }
            next.ring = Some(ring);
        }
        Change::Backups { expected, new } => {
            expect(&newest.backups, expected)?;
            next.backups = new.clone();
        }
        Change::Ledger { expected, new } => {
            expect(&newest.extension.ledger, expected)?;
            next.extension.ledger = new.clone();
        }
        Change::Setting { name, value } => {
            set_setting(&mut next.extension.settings, name, *value).map_err(AdminReply::Refused)?;
        }
        Change::Cache { scope, policy } => {
            let rules =
                Scope::check_prefix(&scope.prefix).and_then(|()| newest.caches().with(scope, *policy));
            next.extension.caches = Some(rules.map_err(AdminReply::Refused)?);
        }
        Change::PreferredZones(zones) if is_zone_list(zones) => {
            next.extension.preferred_zones.clone_from(zones)
        }
        Change::PreferredZones(_) => {
            return Err(AdminReply::Refused("list each zone once, by a name without commas".to_owned()));
        }
        Change::Confirm => {
            await_stored(situation)?;
            return Err(AdminReply::Done(names(situation, |holding| holding.is_none())));
        }
        _ => return Err(AdminReply::Refused("the coordinator does not support this change".to_owned())),
    }
    // Only a user can make it grow without a bound. Nothing else is refused, so that a revocation always works.
    let is_revocation =
        matches!(change, Change::User { new, .. } if new.as_ref().is_none_or(|it| it.user.hashes.is_empty()));
    let limit = if is_revocation { 2 * SHARED_BYTES_MAX } else { SHARED_BYTES_MAX };
    if matches!(change, Change::User { .. }) && next.encoded_len() > limit.max(newest.encoded_len()) {
        return Err(AdminReply::Refused(format!(
            "the cluster's users would exceed {SHARED_BYTES_MAX} bytes: remove some, and forget removed ones with \
             `haystackctl user reset`"
        )));
    }
    Ok(DirectoryCommand::Share(Arc::new(next)))
}

/// The command, if any is needed, by which the directory takes over the newer version that this node has `kept`, as after a
/// recovery or a fork. It also has the configuration name its cluster, and gives a cluster that has never had cache rules
/// the `own_caches` of this node's config.
pub fn takeover(
    directory: &DirectoryMachine,
    kept: &SharedConfig,
    own_caches: &CacheRules,
) -> Option<DirectoryCommand> {
    let newest = std::cmp::max_by_key(kept, &**directory.shared(), |it| it.version);
    let is_misnamed = newest.version > 0 && newest.extension.cluster != name_of(directory);
    // Only once: otherwise an outdated file could bring back a rule that was removed to protect its keys.
    let seeds = newest.extension.caches.is_none() && !own_caches.is_empty();
    let version = newest.version + u64::from(is_misnamed || seeds);
    if version <= directory.shared().version {
        return None;
    }
    let mut next = successor(directory, newest, version);
    if seeds {
        next.extension.caches = Some(own_caches.clone());
        next.extension.cache_seed = Some(own_caches.fingerprint());
    }
    Some(DirectoryCommand::Share(Arc::new(next)))
}

/// The cluster that the directory's configuration must name.
fn name_of(directory: &DirectoryMachine) -> Option<ClusterId> {
    directory.map().map(|map| map.cluster)
}

/// A copy of `newest` with another version, which names the directory's cluster.
fn successor(directory: &DirectoryMachine, newest: &SharedConfig, version: u64) -> SharedConfig {
    let mut next = SharedConfig { version, ..newest.clone() };
    next.extension.cluster = name_of(directory);
    next
}

/// The coordinator does not interpret a setting, so a later tool can add one that daemons need not know.
fn set_setting(settings: &mut Vec<(String, u64)>, name: &str, value: Option<u64>) -> Result<(), String> {
    settings.retain(|(other, _)| other != name);
    settings.extend(value.map(|value| (name.to_owned(), value)));
    settings.sort();
    if settings.len() > SETTINGS_LIMIT {
        return Err(format!("a cluster holds at most {SETTINGS_LIMIT} settings"));
    }
    Ok(())
}

/// The caller has built its change on `expected`. If that is outdated, it must read again, or it would undo another change.
fn expect<T: PartialEq>(actual: T, expected: T) -> Result<(), AdminReply> {
    if actual == expected { Ok(()) } else { Err(AdminReply::Again("another change came first".to_owned())) }
}

fn set_user(users: &mut Vec<UserEntry>, name: &str, new: Option<&UserEntry>) -> Result<(), String> {
    User::check_name(name)?;
    if new.is_some_and(|entry| entry.user.name != name) {
        return Err("the change names two different users".to_owned());
    }
    users.retain(|entry| entry.user.name != name);
    users.extend(new.cloned());
    users.sort_by(|a, b| a.user.name.cmp(&b.user.name));
    Ok(())
}

/// The ring after the next step of a rotation. `keys` are in effect, and come from the key file if that is newer.
fn next_ring(shared: Option<&Ring>, keys: &KeyRing, seed: &[u8; KEY_BYTES]) -> Result<Ring, String> {
    let shared_keys: Vec<KeyId> =
        shared.and_then(Ring::keys).iter().flat_map(KeyRing::cluster_keys).collect();
    let rotation =
        shared.and_then(|ring| ring.rotation).filter(|_| keys.cluster_keys().eq(shared_keys.clone()));
    let lines: Vec<String> = keys.cluster_lines().collect();
    let (text, rotation) = match (&lines[..], rotation, keys.next_cluster_key(seed)) {
        ([old], _, Some(new)) => (format!("{old}{new}"), Some(Rotation { seed: *seed, is_promoted: false })),
        ([old, new], Some(Rotation { seed, is_promoted: false }), _) => {
            (format!("{new}{old}"), Some(Rotation { seed, is_promoted: true }))
        }
        ([new, _], Some(_), _) => (new.clone(), None),
        ([], ..) => {
            return Err(
                "the cluster has no key: set `key_file` on all nodes, and restart them together".to_owned()
            );
        }
        _ => {
            return Err(
                "the key files have two keys: first complete that rotation with `haystackctl key remove`"
                    .to_owned(),
            );
        }
    };
    let mut ring =
        Ring { text, rotation, retired: shared.map(|ring| ring.retired.clone()).unwrap_or_default() };
    let kept: Vec<KeyId> = ring.keys().iter().flat_map(KeyRing::cluster_keys).collect();
    ring.retired.extend(shared_keys.into_iter().filter(|key| !kept.contains(key)));
    while ring.retired.len() > RETIRED_KEYS_MAX {
        // The first key stays, since it is the one that old files are most likely to have.
        ring.retired.remove(1);
    }
    Ok(ring)
}

/// Checks that every node can keep its links while the nodes move to `ring`, each at its own time.
///
/// Two nodes can talk if each accepts the other's primary key. So every node must already accept the new primary key, and
/// the new ring must have every node's primary key. This must also hold after a restart, so the previous step must be on disk.
fn check_nodes(situation: &Situation<'_>, ring: &Ring, skips_absent: bool) -> Result<(), AdminReply> {
    let absent = names(situation, |holding| holding.is_none());
    if !absent.is_empty() && !skips_absent {
        if situation.nodes.iter().all(|node| node.holding.is_some() || node.is_alive) {
            return Err(AdminReply::Again(format!("no answer from {absent} yet")));
        }
        return Err(AdminReply::Refused(format!(
            "no answer from {absent}, which this step could cut off. Start or remove each such node, and repeat the \
             command. With --skip-absent, it cannot return until it has the new key file"
        )));
    }
    await_stored(situation)?;
    let next: Vec<KeyId> = ring.keys().iter().flat_map(KeyRing::cluster_keys).collect();
    let has_primary_of =
        |keys: &[KeyId], other: &[KeyId]| other.first().is_some_and(|key| keys.contains(key));
    let fits = |keys: &[KeyId]| has_primary_of(keys, &next) && has_primary_of(&next, keys);
    match names(situation, |holding| holding.is_some_and(|it| !fits(&it.keys))) {
        others if others.is_empty() => Ok(()),
        others => Err(AdminReply::Refused(format!(
            "the key file of {others} has other keys, so this step would cut it off: give it the `key_file` of the other \
             nodes, and reload it"
        ))),
    }
}

fn await_stored(situation: &Situation<'_>) -> Result<(), AdminReply> {
    let versions = situation.nodes.iter().filter_map(|node| Some(node.holding?.version));
    let newest = versions.fold(situation.newest.version, u64::max);
    match names(situation, |holding| holding.is_some_and(|it| it.stored < newest)) {
        late if late.is_empty() => Ok(()),
        late => Err(AdminReply::Again(format!("the latest change is not yet on the disk of {late}"))),
    }
}

fn names(situation: &Situation<'_>, is_meant: impl Fn(Option<&Holding>) -> bool) -> String {
    let meant = situation.nodes.iter().filter(|node| is_meant(node.holding));
    let mut names: Vec<&str> = meant.map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use haystack_wire::keys::new_cluster_key;

    use super::*;

    /// The verdict on the first step of a rotation, while nodes with these states in gossip have reported nothing.
    fn check_with_unlinked(alive: &[bool], skips_absent: bool) -> Result<(), AdminReply> {
        let keys = KeyRing::from_file_text(&new_cluster_key([1; KEY_BYTES])).unwrap();
        let holder = |&is_alive| Holder { name: "n4".to_owned(), holding: None, is_alive };
        let situation = Situation {
            directory: &DirectoryMachine::default(),
            is_settled: true,
            newest: &SharedConfig::default(),
            keys: &keys,
            nodes: alive.iter().map(holder).collect(),
            unix_ms: None,
            mutations: Mutations::default(),
        };
        check_nodes(&situation, &next_ring(None, &keys, &[2; KEY_BYTES]).unwrap(), skips_absent)
    }

    #[test]
    fn a_rotation_waits_for_the_link_to_a_live_node_and_refuses_to_cut_off_a_dead_one() {
        assert_matches!(check_with_unlinked(&[true], false), Err(AdminReply::Again(_)));
        assert_matches!(check_with_unlinked(&[true, false], false), Err(AdminReply::Refused(_)));
        assert!(check_with_unlinked(&[true, false], true).is_ok());
    }
}
