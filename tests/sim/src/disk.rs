//! A host's state directory.

use std::collections::VecDeque;
use std::io;

use haystack_core::directory::life::Life;
use haystack_core::node::{Identity, Lsn};
use haystack_core::storage::{self, IDENTITY, Shard, Times};
use haystack_kit::{Dice, Disk};
use haystack_wire::ids::{Boot, ClusterId, NodeId};

use crate::check::medium::Ledger;

/// A simulated disk as storage uses it.
#[derive(Debug)]
pub struct Files<'a>(pub &'a mut Disk);

impl storage::Disk for Files<'_> {
    fn create(&mut self, path: &str) -> io::Result<()> {
        self.0.create(path)
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write(path, offset, bytes)
    }

    fn sync(&mut self, path: &str) -> io::Result<()> {
        self.0.sync(path)
    }

    fn read(&mut self, path: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read(path, offset, buffer)
    }

    fn size(&mut self, path: &str) -> io::Result<u64> {
        self.0.size(path)
    }

    fn create_dir(&mut self, path: &str) -> io::Result<()> {
        self.0.create_dir(path)
    }

    fn sync_dir(&mut self, path: &str) -> io::Result<()> {
        self.0.sync_dir(path)
    }

    fn list(&mut self, path: &str) -> io::Result<Vec<String>> {
        self.0.list(path)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&mut self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }

    fn inode(&mut self, path: &str) -> io::Result<u64> {
        self.0.inode(path)
    }

    fn times(&mut self, path: &str) -> Option<Times> {
        let born = self.0.formatted + self.0.inode(path).ok()?;
        Some(Times { born, modified: born })
    }

    fn free_bytes(&mut self) -> io::Result<u64> {
        Ok(self.0.free_bytes())
    }

    /// One to three shards, so that every count is exercised.
    fn for_each_shard(&mut self, task: &(dyn Fn(&mut dyn storage::Disk, Shard) + Sync)) {
        let count = [1, 1, 1, 1, 1, 2, 3][self.0.used_bytes() as usize % 7];
        (0..count).for_each(|index| task(self, Shard { index, count }));
    }
}

/// What survives a process.
#[derive(Debug)]
pub(crate) struct StateDir {
    pub(crate) files: Disk,
    /// Whether the host is configured as durable. A converted host stays so.
    pub(crate) is_durable: bool,
    /// The durable node that ran here last, and what it has vouched for.
    pub(crate) ledger: Option<Ledger>,
}

impl StateDir {
    pub(crate) const fn new(dice: Dice) -> Self {
        Self { files: Disk::new(dice), is_durable: false, ledger: None }
    }

    /// The identity file, if it is intact.
    pub(crate) fn life(&self) -> Option<Life> {
        Life::decode(self.files.contents(IDENTITY).ok()?).ok()
    }

    /// The cluster that the host belongs to, as far as is written.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.life()?.grant.cluster()
    }

    /// Replaces the identity file. A running daemon repeats that until it succeeds, so no fault applies.
    pub(crate) fn write_life(&mut self, bytes: &[u8]) {
        let files = &mut self.files;
        let faults = (files.capacity, files.fails_sync, files.fuse.take());
        (files.capacity, files.fails_sync) = (u64::MAX / 2, false);
        files
            .create(IDENTITY)
            .and_then(|()| files.write(IDENTITY, 0, bytes))
            .and_then(|()| files.sync(IDENTITY))
            .and_then(|()| files.sync_dir(""))
            .expect("no fault is armed");
        (files.capacity, files.fails_sync, files.fuse) = faults;
    }

    /// Begins a process in memory mode, on disk before it says anything, as the daemon does.
    pub(crate) fn begin(&mut self, name: &str, dice: &mut Dice) -> Identity {
        let mut life = self.life().unwrap_or_else(|| Life::fresh(name));
        let mut id = [0; 16];
        id[..8].copy_from_slice(&dice.u64().to_be_bytes());
        id[8..].copy_from_slice(&dice.u64().to_be_bytes());
        let node = NodeId::new(id, false);
        life.begin(node);
        self.write_life(&life.encode());
        Identity { node, boot: Boot(0), life }
    }

    /// The process died while these identity files were on their way: each replaced the file or did not, in order.
    pub(crate) fn crash(&mut self, writing: VecDeque<(Lsn, Vec<u8>)>, dice: &mut Dice) {
        for (_, bytes) in writing {
            if dice.coin() {
                return;
            }
            self.write_life(&bytes);
        }
    }
}
