//! A daemon's process.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use haystack_core::directory::identity_file::{Grant, IdentityRecord};
use haystack_core::membership::health::Processor;
use haystack_core::node::{Lsn, Node, Record};
use haystack_core::storage::{Completion, Job};
use haystack_wire::message::directory::BootstrapProposal;
use haystack_wire::message::shared::SharedConfig;

use crate::check::excuses::DiskFaults;
use crate::check::maps::MapWatch;
use crate::check::replica::Watch;

/// A daemon's process.
#[derive(Debug)]
pub(crate) struct Daemon {
    pub(crate) node: Node,
    pub(crate) watch: Watch,
    pub(crate) maps: MapWatch,
    /// Pending writes of the identity file, oldest first.
    pub(crate) writing: VecDeque<(Lsn, Vec<u8>)>,
    /// The copy of the shared configuration that is being written, and when that ends.
    pub(crate) storing: Option<(Arc<SharedConfig>, u64)>,
    /// The disk job in progress on each lane.
    pub(crate) jobs: [Option<Job>; 2],
    pub(crate) disk_faults: DiskFaults,
    /// Finished disk jobs that have yet to be delivered to the node.
    pub(crate) completions: Vec<Completion>,
    /// The executor's answers that have yet to be delivered to the node.
    pub(crate) reports: Vec<(u64, Option<Bytes>)>,
    /// The bootstrap proposals that this process has granted. It becomes a voter if one of them is decided.
    pub(crate) granted: Vec<BootstrapProposal>,
    /// Whether the daemon simulates a newer release.
    pub(crate) later: bool,
    /// Whether a graceful stop was requested.
    pub(crate) stopping: bool,
    /// Whether the daemon has exited.
    pub(crate) stopped: bool,
    /// The processor time so far. Only the turns on a slowed processor count as wanted.
    pub(crate) processor: Processor,
}

impl Daemon {
    pub(crate) fn new(node: Node, later: bool) -> Self {
        Self {
            node,
            later,
            watch: Watch::default(),
            maps: MapWatch::default(),
            writing: VecDeque::new(),
            storing: None,
            jobs: [None, None],
            disk_faults: DiskFaults::default(),
            completions: Vec::new(),
            reports: Vec::new(),
            granted: Vec::new(),
            stopping: false,
            stopped: false,
            processor: Processor::default(),
        }
    }

    /// Queues a write of the identity file.
    pub(crate) fn write(&mut self, record: Record) -> Lsn {
        let Record::Identity { lsn, bytes, .. } = record;
        let grant = IdentityRecord::decode(&bytes).expect("the node wrote a valid identity file").grant;
        if let Grant::Granted { list, by } = grant
            && by == self.node.id()
            && !self.granted.contains(&list)
        {
            self.granted.push(list);
        }
        self.writing.push_back((lsn, bytes));
        lsn
    }
}
