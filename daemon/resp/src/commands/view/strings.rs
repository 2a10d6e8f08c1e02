//! Keeps many small operations on one long string cheap.

use bytes::Bytes;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;

use super::{Cell, Meter, View, Write};

impl Cell {
    /// Applies [`Write::Patch`], and returns the number of bytes that it had to copy or add.
    pub(super) fn patch(&mut self, offset: usize, bytes: &[u8], meter: &mut Meter) -> usize {
        // Commands check the length beforehand, but an interpreter is not trusted.
        let Some(end) = offset.checked_add(bytes.len()).filter(|end| *end <= LARGE_VALUE_LIMIT) else {
            return 0;
        };
        let old = self.entry.as_mut().map(|entry| std::mem::take(&mut entry.value)).unwrap_or_default();
        let len = end.max(old.len());
        let reused = if old.is_unique() { old.len() } else { 0 };
        // Even a value that nothing else refers to may be copied in order to grow.
        if len > reused && !meter.has_room(len) {
            return 0;
        }
        meter.hold(len - reused);
        let mut value = Vec::from(old);
        value.resize(len, 0);
        value[offset..end].copy_from_slice(bytes);
        self.fill(value.into(), None);
        len - reused
    }
}

impl View {
    /// Overwrites part of a string whose value was read, and pads the string with zeros up to `offset`. The value is
    /// changed in place unless something else still refers to it.
    pub(crate) fn patch(&mut self, key: &Bytes, offset: usize, bytes: Bytes) {
        self.apply(key, Write::Patch(offset, bytes));
    }
}
