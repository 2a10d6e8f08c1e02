//! The client's deliberate bug, for mutation tests. This crate lies below the one that defines the others.

use crate::work::Work;

impl super::Client {
    /// Enables the mutation `PayloadResent` for the forwarded commands in progress.
    #[doc(hidden)]
    pub fn mutate_to_resend_payloads(&mut self) {
        self.ops.for_each(|entry| {
            if let Work::Forward(forward) = &mut entry.op.work {
                forward.is_mutated = true;
            }
        });
    }
}
