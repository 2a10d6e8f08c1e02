//! A simulated file system with a volatile page cache.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::rc::Rc;

use crate::Dice;

#[cfg(test)]
mod tests;

const SECTOR: usize = 512;
const ROOT: u64 = 1;

/// A directory's inode, and a name in it.
type Name = (u64, String);

/// The kinds of silent corruption that a file can suffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rot {
    /// One bit flips.
    Flip,
    /// Up to 16 sectors read as zeros.
    Zero,
    /// A sector is overwritten by another of the same file.
    Misdirect,
    /// The file loses its end.
    Truncate,
    /// The file disappears.
    Lose,
}

impl Rot {
    /// Every kind.
    pub const ALL: [Self; 5] = [Self::Flip, Self::Zero, Self::Misdirect, Self::Truncate, Self::Lose];
}

/// The call that fails when a copy-on-write file system has no free blocks for an overwrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyOnWrite {
    /// The write stores the sectors that fit, and then fails.
    AtWrite,
    /// The sync fails, as with [`Disk::fails_sync`].
    AtSync,
}

#[derive(Clone, Debug, Default)]
struct File {
    cache: Rc<Vec<u8>>,
    medium: Rc<Vec<u8>>,
    dirty: BTreeSet<usize>,
}

impl File {
    fn overwritten_bytes(&self) -> u64 {
        (self.dirty.range(..self.medium.len() / SECTOR).count() * SECTOR) as u64
    }

    fn write_back(&mut self, len: usize, mut keeps: impl FnMut() -> bool) {
        let medium = Rc::make_mut(&mut self.medium);
        medium.resize(len, 0);
        for sector in std::mem::take(&mut self.dirty).into_iter().filter(|_| keeps()) {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(len).min(self.cache.len());
            if !range.is_empty() {
                medium[range.clone()].copy_from_slice(&self.cache[range]);
            }
        }
    }

    /// Simulates an interrupted write-back: a random subset of the dirty sectors becomes durable, and a change of size
    /// may or may not.
    fn tear(&mut self, dice: &mut Dice) {
        let len = if dice.coin() { self.cache.len() } else { self.medium.len() };
        let share = dice.pick(&[0, 100_000, 500_000, 900_000, 1_000_000]).unwrap_or(0);
        self.write_back(len, || dice.chance(share));
    }
}

/// An atomic directory operation: create, rename or remove.
#[derive(Clone, Debug)]
struct Change {
    inode: u64,
    from: Option<Name>,
    to: Option<Name>,
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<Name, u64>) {
        if let Some(from) = self.from.as_ref().filter(|from| names.get(from) == Some(&self.inode)) {
            names.remove(from);
        }
        names.extend(self.to.clone().map(|to| (to, self.inode)));
    }
}

/// A simulated file system that promises no more than POSIX does: contents are durable once their file is synced, and names
/// once their directory is. Paths are relative, and the empty path is the root. A clone is a disk image.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Regular files by inode. All other inodes are directories.
    files: BTreeMap<u64, File>,
    cached_names: BTreeMap<Name, u64>,
    durable_names: BTreeMap<Name, u64>,
    changes: Vec<Change>,
    last_inode: u64,
    dice: Dice,
    /// When the file system was created. A file's birth time is this value plus its inode number.
    pub formatted: u64,
    /// The bytes that all files together may take.
    pub capacity: u64,
    /// If set, an overwrite needs as much free space as it writes.
    pub copy_on_write: Option<CopyOnWrite>,
    /// The number of modifying calls left until a simulated process crash. Later modifying calls fail and have no
    /// effect.
    pub fuse: Option<u64>,
    /// The next sync of a file fails as on Linux: its pages count as clean, and stay readable whether or not they were written.
    pub fails_sync: bool,
    /// A file, and an offset in it that cannot be read.
    pub unreadable: Option<(String, u64)>,
    /// Writes fail for paths that start with this.
    pub unwritable: Option<&'static str>,
}

impl Disk {
    /// An empty disk of 1 TiB.
    pub const fn new(dice: Dice) -> Self {
        Self {
            files: BTreeMap::new(),
            cached_names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            changes: Vec::new(),
            last_inode: ROOT,
            dice,
            formatted: 0,
            capacity: 1 << 40,
            copy_on_write: None,
            fuse: None,
            fails_sync: false,
            unreadable: None,
            unwritable: None,
        }
    }

    /// Creates an empty file, or truncates an existing one.
    pub fn create(&mut self, path: &str) -> io::Result<()> {
        self.burn()?;
        let inode = self.inode(path).or_else(|_| self.link(path))?;
        let file = self.files.entry(inode).or_default();
        (file.cache, file.dirty) = Default::default();
        Ok(())
    }

    /// Creates a directory.
    pub fn create_dir(&mut self, path: &str) -> io::Result<()> {
        self.burn()?;
        if self.inode(path).is_ok() {
            Err(ErrorKind::AlreadyExists.into())
        } else {
            self.link(path).map(drop)
        }
    }

    /// Writes to the cache. On a full disk, the part that fits is written.
    pub fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.burn()?;
        if self.unwritable.is_some_and(|prefix| path.starts_with(prefix)) {
            return Err(ErrorKind::Other.into());
        }
        let start = offset as usize;
        let size = self.size(path)? as usize;
        let wanted = start + bytes.len();
        let end = match self.copy_on_write {
            _ if wanted > size => wanted.min(size + self.free_bytes() as usize),
            Some(CopyOnWrite::AtWrite) => wanted.min(start + self.free_bytes() as usize / SECTOR * SECTOR),
            _ => wanted,
        };
        if end > start {
            let file = self.file_mut(path)?;
            let cache = Rc::make_mut(&mut file.cache);
            cache.resize(size.max(end), 0);
            cache[start..end].copy_from_slice(&bytes[..end - start]);
            file.dirty.extend(start / SECTOR..end.div_ceil(SECTOR));
        }
        if end < wanted { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Makes a file's contents and size durable.
    pub fn sync(&mut self, path: &str) -> io::Result<()> {
        self.burn()?;
        let is_full = self.copy_on_write == Some(CopyOnWrite::AtSync)
            && self.file_mut(path)?.overwritten_bytes() > self.free_bytes();
        let failure = (is_full || std::mem::take(&mut self.fails_sync)).then(|| self.dice.fork());
        let file = self.file_mut(path)?;
        if let Some(mut dice) = failure {
            file.tear(&mut dice);
            return Err(if is_full {
                ErrorKind::QuotaExceeded.into()
            } else {
                io::Error::other("Input/output error")
            });
        }
        file.write_back(file.cache.len(), || true);
        Ok(())
    }

    /// Makes a directory's entries durable.
    pub fn sync_dir(&mut self, path: &str) -> io::Result<()> {
        self.burn()?;
        let dir = self.inode(path)?;
        let touches = |change: &mut Change| change.from.iter().chain(&change.to).any(|name| name.0 == dir);
        self.changes.extract_if(.., touches).for_each(|change| change.apply(&mut self.durable_names));
        self.collect_garbage();
        Ok(())
    }

    /// Fills `buffer` from the cache.
    pub fn read(&self, path: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let range = offset as usize..offset as usize + buffer.len();
        if self.unreadable.as_ref().is_some_and(|(file, at)| file == path && range.contains(&(*at as usize)))
        {
            return Err(ErrorKind::InvalidData.into());
        }
        buffer.copy_from_slice(self.contents(path)?.get(range).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    /// A whole file, from the cache.
    pub fn contents(&self, path: &str) -> io::Result<&[u8]> {
        Ok(&self.files.get(&self.inode(path)?).ok_or(ErrorKind::IsADirectory)?.cache)
    }

    /// A file's size.
    pub fn size(&self, path: &str) -> io::Result<u64> {
        Ok(self.contents(path)?.len() as u64)
    }

    /// The names in a directory, sorted.
    pub fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let dir = self.inode(path)?;
        Ok(self.cached_names.keys().filter(|name| name.0 == dir).map(|name| name.1.clone()).collect())
    }

    /// Renames a file or a directory, replacing the target.
    pub fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.burn()?;
        let inode = self.inode(from)?;
        let from = Some(self.name(from)?);
        let to = Some(self.name(to)?);
        self.change(Change { inode, from, to });
        Ok(())
    }

    /// Removes a file, or a directory entry by entry. A missing path is no error.
    pub fn remove(&mut self, path: &str) -> io::Result<()> {
        let Ok(inode) = self.inode(path) else { return Ok(()) };
        self.list(path)?.iter().try_for_each(|name| self.remove(&format!("{path}/{name}")))?;
        self.burn()?;
        self.change(Change { inode, from: Some(self.name(path)?), to: None });
        Ok(())
    }

    /// The inode number of a file or a directory.
    pub fn inode(&self, path: &str) -> io::Result<u64> {
        if path.is_empty() {
            return Ok(ROOT);
        }
        self.cached_names.get(&self.name(path)?).copied().ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// The bytes in all files.
    pub fn used_bytes(&self) -> u64 {
        let files = self.cached_names.values().filter_map(|inode| self.files.get(inode));
        files.map(|file| file.cache.len() as u64).sum()
    }

    /// The space available.
    pub fn free_bytes(&self) -> u64 {
        self.capacity.saturating_sub(self.used_bytes())
    }

    /// Simulates a power failure. A random subset of the unsynced sectors and directory operations survives.
    pub fn cut_power(&mut self) {
        for change in std::mem::take(&mut self.changes) {
            if self.dice.coin() {
                change.apply(&mut self.durable_names);
            }
        }
        self.files.values_mut().for_each(|file| file.tear(&mut self.dice));
        *self = self.synced();
        self.collect_garbage();
    }

    /// A copy of the disk that contains only the synced state.
    #[must_use]
    pub fn synced(&self) -> Self {
        let durable = |file: &File| File {
            cache: Rc::clone(&file.medium),
            medium: Rc::clone(&file.medium),
            dirty: BTreeSet::new(),
        };
        Self {
            files: self.files.iter().map(|(inode, file)| (*inode, durable(file))).collect(),
            cached_names: self.durable_names.clone(),
            durable_names: self.durable_names.clone(),
            last_inode: self.last_inode,
            formatted: self.formatted,
            capacity: self.capacity,
            copy_on_write: self.copy_on_write,
            ..Self::new(self.dice.clone())
        }
    }

    /// The synced files, copied to new inodes.
    #[must_use]
    pub fn copy(&self) -> Self {
        let moved = |inode: u64| if inode == ROOT { ROOT } else { inode + self.last_inode };
        let mut copy = self.synced();
        copy.files = copy.files.into_iter().map(|(inode, file)| (moved(inode), file)).collect();
        copy.durable_names = copy
            .cached_names
            .into_iter()
            .map(|((dir, name), inode)| ((moved(dir), name), moved(inode)))
            .collect();
        copy.cached_names = copy.durable_names.clone();
        copy.last_inode *= 2;
        copy
    }

    /// Damages a file at `offset`, in the cache and on the medium.
    pub fn rot(&mut self, path: &str, rot: Rot, offset: u64) -> io::Result<()> {
        let at = offset as usize;
        let draw = self.dice.u64() as usize;
        let change = Change { inode: self.inode(path)?, from: Some(self.name(path)?), to: None };
        if rot == Rot::Lose {
            change.apply(&mut self.durable_names);
            self.change(change);
            return Ok(());
        }
        let file = self.file_mut(path)?;
        for bytes in [&mut file.cache, &mut file.medium].into_iter().filter(|bytes| at < bytes.len()) {
            let bytes = Rc::make_mut(bytes);
            let sector = at / SECTOR * SECTOR;
            let len = bytes.len();
            match rot {
                Rot::Flip => bytes[at] ^= 1 << (draw % 8),
                Rot::Zero => bytes[sector..len.min(sector + SECTOR * (1 + draw % 16))].fill(0),
                Rot::Misdirect => {
                    let source = draw % len / SECTOR * SECTOR;
                    bytes.copy_within(source..source + SECTOR.min(len - source.max(sector)), sector);
                }
                Rot::Truncate | Rot::Lose => bytes.truncate(at),
            }
        }
        Ok(())
    }

    fn burn(&mut self) -> io::Result<()> {
        if let Some(fuse) = &mut self.fuse {
            *fuse = fuse.checked_sub(1).ok_or(ErrorKind::Interrupted)?;
        }
        Ok(())
    }

    fn name(&self, path: &str) -> io::Result<Name> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.inode(dir)?, name.to_owned()))
    }

    fn file_mut(&mut self, path: &str) -> io::Result<&mut File> {
        let inode = self.inode(path)?;
        self.files.get_mut(&inode).ok_or_else(|| ErrorKind::IsADirectory.into())
    }

    fn link(&mut self, path: &str) -> io::Result<u64> {
        self.last_inode += 1;
        self.change(Change { inode: self.last_inode, from: None, to: Some(self.name(path)?) });
        Ok(self.last_inode)
    }

    fn change(&mut self, change: Change) {
        change.apply(&mut self.cached_names);
        self.changes.push(change);
    }

    fn collect_garbage(&mut self) {
        let names = self.cached_names.values().chain(self.durable_names.values()).copied();
        let used: BTreeSet<u64> = names.chain(self.changes.iter().map(|change| change.inode)).collect();
        self.files.retain(|inode, _| used.contains(inode));
    }
}
