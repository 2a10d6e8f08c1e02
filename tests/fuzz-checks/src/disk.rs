//! A state directory in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::LazyLock;

use haystack_core::storage::{DATA, Disk};

/// Files and directories by path. Every write is durable at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryDisk {
    /// The files.
    pub files: BTreeMap<String, Vec<u8>>,
    dirs: BTreeSet<String>,
}

impl MemoryDisk {
    /// The golden state directory of the first file format.
    pub fn golden() -> Self {
        static GOLDEN: LazyLock<MemoryDisk> = LazyLock::new(|| MemoryDisk::read_golden("format-1"));
        GOLDEN.clone()
    }

    /// The files of the golden state directory with this name.
    pub(crate) fn read_golden(name: &str) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../daemon/core/tests/golden").join(name);
        let mut disk = Self { files: BTreeMap::new(), dirs: [DATA.to_owned()].into() };
        disk.load(&root).expect("the golden directory is readable");
        disk
    }

    fn load(&mut self, root: &Path) -> io::Result<()> {
        for entry in fs::read_dir(root)?.chain(fs::read_dir(root.join(DATA))?) {
            let path = entry?.path();
            if let Some(name) = path.strip_prefix(root).ok().and_then(Path::to_str).filter(|_| path.is_file())
            {
                self.files.insert(name.to_owned(), fs::read(&path)?);
            }
        }
        Ok(())
    }

    fn file(&mut self, path: &str) -> io::Result<&mut Vec<u8>> {
        self.files.get_mut(path).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn dir(&self, path: &str) -> io::Result<()> {
        if path.is_empty() || self.dirs.contains(path) { Ok(()) } else { Err(ErrorKind::NotFound.into()) }
    }
}

/// Strips the prefix `top` from `path`. Returns `None` unless `path` is `top` or lies below it.
fn below<'a>(path: &'a str, top: &str) -> Option<&'a str> {
    path.strip_prefix(top).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Disk for MemoryDisk {
    fn create(&mut self, path: &str) -> io::Result<()> {
        self.files.insert(path.to_owned(), Vec::new());
        Ok(())
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file(path)?;
        let end = offset as usize + bytes.len();
        file.resize(file.len().max(end), 0);
        file[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self, path: &str) -> io::Result<()> {
        self.file(path).map(drop)
    }

    fn read(&mut self, path: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let bytes = self.file(path)?.get(offset as usize..offset as usize + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn size(&mut self, path: &str) -> io::Result<u64> {
        self.file(path).map(|file| file.len() as u64)
    }

    fn create_dir(&mut self, path: &str) -> io::Result<()> {
        if self.dirs.insert(path.to_owned()) { Ok(()) } else { Err(ErrorKind::AlreadyExists.into()) }
    }

    fn sync_dir(&mut self, path: &str) -> io::Result<()> {
        self.dir(path)
    }

    fn list(&mut self, path: &str) -> io::Result<Vec<String>> {
        self.dir(path)?;
        let all =
            self.files.keys().chain(&self.dirs).map(|entry| entry.rsplit_once('/').unwrap_or(("", entry)));
        let names: BTreeSet<&str> = all.filter(|(parent, _)| *parent == path).map(|(_, name)| name).collect();
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.sync(from).or_else(|_| self.dir(from))?;
        self.remove(to)?;
        let rename = |path: String| below(&path, from).map(|rest| format!("{to}{rest}")).unwrap_or(path);
        let Self { files, dirs } = std::mem::take(self);
        self.files = files.into_iter().map(|(path, bytes)| (rename(path), bytes)).collect();
        self.dirs = dirs.into_iter().map(rename).collect();
        Ok(())
    }

    fn remove(&mut self, path: &str) -> io::Result<()> {
        self.files.retain(|other, _| below(other, path).is_none());
        self.dirs.retain(|other| below(other, path).is_none());
        Ok(())
    }

    /// Returns 1 for every existing path, so that the node does not detect this disk as a copy.
    fn inode(&mut self, path: &str) -> io::Result<u64> {
        self.dir(path).or_else(|_| self.file(path).map(drop)).map(|()| 1)
    }

    fn free_bytes(&mut self) -> io::Result<u64> {
        Ok(1 << 40)
    }

    fn on_each_thread(&mut self, task: &(dyn Fn(&mut dyn Disk) + Sync)) {
        task(self);
    }
}
