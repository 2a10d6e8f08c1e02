//! A host's state directory.

use std::collections::VecDeque;
use std::sync::Arc;

use haystack_core::directory::identity_file::IdentityRecord;
use haystack_core::node::{Identity, Lsn};
use haystack_core::storage::{DATA, IDENTITY};
use haystack_kit::{Dice, Disk};
use haystack_wire::ids::{Boot, ClusterId, NodeId};
use haystack_wire::keys::KeyRing;
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::message::shared::SharedConfig;

use crate::check::medium::Ledger;

/// The state of a host that survives a restart.
#[derive(Debug)]
pub(crate) struct StateDir {
    pub(crate) files: Disk,
    /// Whether the host is configured for durable mode. It never switches back.
    pub(crate) is_durable: bool,
    /// The durable node that ran here last, with the promises and acknowledgements that it has sent.
    pub(crate) ledger: Option<Ledger>,
    /// The stored copy of the shared configuration.
    pub(crate) shared: Arc<SharedConfig>,
    /// The keys and the mandate in the host's config directory, if it has been installed again.
    pub(crate) installed: Option<(KeyRing, Mandate)>,
}

impl StateDir {
    pub(crate) fn new(dice: Dice) -> Self {
        Self {
            files: Disk::new(dice),
            is_durable: false,
            ledger: None,
            shared: Arc::default(),
            installed: None,
        }
    }

    /// The paths of the files in the data directory.
    pub(crate) fn data_files(&self) -> Vec<String> {
        self.files.list(DATA).unwrap_or_default().iter().map(|name| format!("{DATA}/{name}")).collect()
    }

    /// Whether damage to the files was injected.
    pub(crate) fn is_damaged(&self) -> bool {
        self.ledger.as_ref().is_some_and(|ledger| ledger.is_damaged)
    }

    /// Notes that the files have changed since the ledger last replayed them.
    pub(crate) fn touch(&mut self) {
        self.ledger.iter_mut().for_each(|ledger| ledger.is_stale = true);
    }

    /// The identity file, if it is intact.
    pub(crate) fn identity(&self) -> Option<IdentityRecord> {
        IdentityRecord::decode(self.files.contents(IDENTITY).ok()?).ok()
    }

    /// The cluster ID in the identity file.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.identity()?.grant.cluster()
    }

    /// Replaces the identity file, bypassing disk faults because a real daemon retries until the write succeeds.
    pub(crate) fn write_identity(&mut self, bytes: &[u8]) {
        let files = &mut self.files;
        let faults = (files.capacity, files.fails_sync, files.fuse.take());
        files.capacity = u64::MAX / 2;
        files.fails_sync = false;
        files
            .create(IDENTITY)
            .and_then(|()| files.write(IDENTITY, 0, bytes))
            .and_then(|()| files.sync(IDENTITY))
            .and_then(|()| files.sync_dir(""))
            .expect("no fault is armed");
        (files.capacity, files.fails_sync, files.fuse) = faults;
    }

    /// Creates a new memory-mode identity, and stores it before the node starts, as the daemon does.
    pub(crate) fn begin(&mut self, name: &str, dice: &mut Dice) -> Identity {
        let mut persisted = self.identity().unwrap_or_else(|| IdentityRecord::fresh(name));
        let mut id = [0; 16];
        id[..8].copy_from_slice(&dice.u64().to_be_bytes());
        id[8..].copy_from_slice(&dice.u64().to_be_bytes());
        let node = NodeId::new(id, false);
        persisted.begin(node);
        self.write_identity(&persisted.encode());
        Identity { node, boot: Boot(0), persisted }
    }

    /// Simulates a crash during identity file writes: completes a random number of the oldest pending writes, and
    /// discards the rest.
    pub(crate) fn crash(&mut self, writing: VecDeque<(Lsn, Vec<u8>)>, dice: &mut Dice) {
        for (_, bytes) in writing {
            if dice.coin() {
                return;
            }
            self.write_identity(&bytes);
        }
    }
}
