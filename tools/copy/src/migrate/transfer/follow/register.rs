//! Remembers something about some of the source's keys, in bounded memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::database::Database;

use super::super::super::feed::NAME_OVERHEAD;
use crate::failure::{Exit, Failure};

/// The most memory of one register's names.
const BYTES_MAX: usize = 48 << 20;

pub(super) struct Register<V> {
    entries: BTreeMap<(Database, Bytes), V>,
    bytes: usize,
    /// What the keys are, in the plural.
    kind: &'static str,
}

impl<V> Register<V> {
    pub(super) const fn new(kind: &'static str) -> Self {
        Self { entries: BTreeMap::new(), bytes: 0, kind }
    }

    pub(super) fn insert(&mut self, database: Database, name: &[u8], value: V) -> Result<(), Failure> {
        if self.entries.insert((database, Bytes::copy_from_slice(name)), value).is_none() {
            self.bytes += name.len() + NAME_OVERHEAD;
        }
        if self.bytes <= BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "--follow cannot keep track of more than {} {}. Move the keys in parts with --prefix, or stop the writers \
             and import with --mirror alone",
            self.entries.len() - 1,
            self.kind
        );
        Err(Failure::new(Exit::No, message))
    }

    pub(super) fn remove(&mut self, database: Database, name: &Bytes) {
        if self.entries.remove(&(database, name.clone())).is_some() {
            self.bytes -= name.len() + NAME_OVERHEAD;
        }
    }

    pub(super) fn get(&self, database: Database, name: &Bytes) -> Option<&V> {
        self.entries.get(&(database, name.clone()))
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (Database, &Bytes, &V)> {
        self.entries.iter().map(|((database, name), value)| (*database, name, value))
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.kind);
    }
}
