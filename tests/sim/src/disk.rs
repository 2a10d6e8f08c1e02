//! Connects the storage engine to the simulated disk.

use std::io;

use haystack_core::storage::{self, Times};
use haystack_kit::Disk;

/// Implements the storage engine's disk interface on a simulated disk.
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

    fn on_each_thread(&mut self, task: &(dyn Fn(&mut dyn storage::Disk) + Sync)) {
        task(self);
    }
}
