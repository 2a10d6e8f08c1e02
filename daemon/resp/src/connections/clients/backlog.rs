//! Bounds the invalidations that are on their way to the target of a `REDIRECT`, which another thread may serve.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use haystack_commands::protocol::size_of_words;

use crate::execution::tracking::Invalidation;

/// Beyond this, one flush replaces all further invalidations.
const BYTES_MAX: usize = 1 << 20;
/// The memory of a message, without its keys.
const MESSAGE_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    bytes: AtomicUsize,
    has_flush: AtomicBool,
}

impl Backlog {
    /// What to send for an invalidation. A flush that is still on its way covers it, since it reaches the client later.
    pub(crate) fn admit(&self, invalidation: Invalidation) -> Option<Invalidation> {
        match &invalidation {
            Invalidation::Keys(names) if self.bytes.load(SeqCst) < BYTES_MAX => {
                self.bytes.fetch_add(MESSAGE_BYTES + size_of_words(names), SeqCst);
                Some(invalidation)
            }
            _ => (!self.has_flush.swap(true, SeqCst)).then_some(Invalidation::All),
        }
    }

    /// Notes the arrival of an admitted invalidation, before it is sent to the client.
    pub(crate) fn remove(&self, invalidation: &Invalidation) {
        match invalidation {
            Invalidation::Keys(names) => {
                _ = self.bytes.fetch_sub(MESSAGE_BYTES + size_of_words(names), SeqCst)
            }
            Invalidation::All => self.has_flush.store(false, SeqCst),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_backlog_admits_one_flush_at_a_time() {
        let backlog = Backlog::default();
        let long = Invalidation::Keys(vec![vec![0; BYTES_MAX].into()]);
        let admitted = [(); 3].map(|()| backlog.admit(long.clone()));
        assert_eq!(admitted, [Some(long.clone()), Some(Invalidation::All), None]);
        backlog.remove(&Invalidation::All);
        assert_eq!(backlog.admit(long.clone()), Some(Invalidation::All));
        backlog.remove(&long);
        assert_eq!(backlog.admit(long.clone()), Some(long));
    }
}
