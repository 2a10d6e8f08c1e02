//! Tells the audit trail which scripts may flush.

use std::collections::BTreeMap;

use crate::commands::script::{Call, Hash};

/// The most scripts that [`FlushingScripts`] remembers.
const SCRIPTS_MAX: usize = 1024;

/// Which of the recently called scripts name a flush. A script may run on another daemon, which does not know the client's
/// address, so its text must stand in for what it does.
#[derive(Default)]
pub(super) struct FlushingScripts(BTreeMap<Hash, bool>);

impl FlushingScripts {
    pub(super) fn contains(&mut self, call: &Call) -> bool {
        if self.0.len() == SCRIPTS_MAX {
            self.0.clear();
        }
        let names = |word: &[u8]| call.source.windows(word.len()).any(|it| it.eq_ignore_ascii_case(word));
        *self
            .0
            .entry(call.hash)
            .or_insert_with(|| names(b"flush") && (names(b"flushall") || names(b"flushdb")))
    }
}
