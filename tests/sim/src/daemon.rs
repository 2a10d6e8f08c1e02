//! A daemon's process.

use std::collections::VecDeque;

use haystack_core::directory::life::{Grant, Life};
use haystack_core::node::{Lsn, Node, Record};
use haystack_core::storage::{Completion, Job};
use haystack_wire::message::directory::FoundingList;

use crate::check::maps::MapWatch;
use crate::check::replica::Watch;

/// A daemon's process.
#[derive(Debug)]
pub(crate) struct Daemon {
    pub(crate) node: Node,
    pub(crate) watch: Watch,
    pub(crate) maps: MapWatch,
    /// Records on their way to disk, in order.
    pub(crate) writing: VecDeque<(Lsn, Vec<u8>)>,
    /// The disk job in progress on each lane.
    pub(crate) jobs: [Option<Job>; 2],
    /// Finished jobs that the node has not been told of.
    pub(crate) completions: Vec<Completion>,
    /// Lists that this process wrote a grant of: it may vote in them.
    pub(crate) granted: Vec<FoundingList>,
    /// Whether it is of a later release.
    pub(crate) later: bool,
    /// Whether it was told to stop.
    pub(crate) stopping: bool,
    /// Whether it ended by itself.
    pub(crate) stopped: bool,
}

impl Daemon {
    pub(crate) fn new(node: Node, later: bool) -> Self {
        Self {
            node,
            later,
            watch: Watch::default(),
            maps: MapWatch::default(),
            writing: VecDeque::new(),
            jobs: [None, None],
            completions: Vec::new(),
            granted: Vec::new(),
            stopping: false,
            stopped: false,
        }
    }

    /// Takes a record that the node wants on disk.
    pub(crate) fn write(&mut self, record: Record) -> Lsn {
        let Record::Life { lsn, bytes, .. } = record;
        let grant = Life::decode(&bytes).expect("a node writes what it can read").grant;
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
