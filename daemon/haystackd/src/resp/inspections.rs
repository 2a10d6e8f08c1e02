//! Passes questions for diagnosis to the first Redis thread, since a list of connections would delay the node. The node
//! itself answers `SENTINEL FAILOVER`.

use std::sync::mpsc;

use haystack_core::node::Node;
use haystack_wire::Instant;
use haystack_wire::message::inspection::{Control, Findings, PortQuestion, Share};

use super::threads::{Answer, Threads};

/// Questions beyond this many unanswered ones are dropped.
const OPEN_MAX: usize = 256;

/// The open questions of one node. Late answers for a replaced node end with its channel.
pub(super) struct Inspections {
    sender: mpsc::Sender<Answer>,
    answers: mpsc::Receiver<Answer>,
    open: usize,
}

impl Default for Inspections {
    fn default() -> Self {
        let (sender, answers) = mpsc::channel();
        Self { sender, answers, open: 0 }
    }
}

impl Inspections {
    #[inline]
    pub(super) fn exchange(&mut self, now: Instant, node: &mut Node, threads: &Threads, is_woken: bool) {
        while let Some(inspection) = node.poll_inspection() {
            let asker = inspection.asker;
            if inspection.question == PortQuestion::Control(Control::Failover) {
                let share = Share { count: node.resign_as_primary(now) as u64, ..Share::default() };
                node.answer_inspection(now, asker, Findings::Share(share));
            } else if self.open == OPEN_MAX {
                continue;
            } else if threads.inspect(inspection, self.sender.clone()) {
                self.open += 1;
            } else {
                node.answer_inspection(now, asker, Findings::Absent);
            }
        }
        while is_woken
            && self.open > 0
            && let Ok((asker, findings)) = self.answers.try_recv()
        {
            self.open -= 1;
            if let Some(findings) = findings {
                node.answer_inspection(now, asker, findings);
            }
        }
    }
}
