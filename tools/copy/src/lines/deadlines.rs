//! Changes the times to live of a record's key and of its fields alike.

use haystack_wire::layout::part::Part;
use haystack_wire::message::data::{Date, Expiry};

use super::Record;

impl Record {
    /// Whether the record has a field that expires.
    pub fn has_deadlines(&self) -> bool {
        self.part.as_ref().is_some_and(|part| !part.deadlines.is_empty())
    }

    /// Replaces every time to live with what `change` makes of it and its date.
    #[must_use]
    pub(crate) fn retimed(mut self, change: impl Fn(u64, Option<Date>) -> u64) -> Self {
        self.ttl_ms = self.ttl_ms.map(|ms| change(ms, self.date));
        self.part.iter_mut().for_each(|part| retime_fields(part, &change));
        self
    }
}

/// Like [`Record::retimed`], for the fields alone.
pub(crate) fn retime_fields(part: &mut Part, change: impl Fn(u64, Option<Date>) -> u64) {
    for expiry in part.deadlines.values_mut() {
        let date = expiry.date();
        *expiry = Expiry::of(expiry.new_ttl_ms().map(|ms| change(ms, date)), date);
    }
}
