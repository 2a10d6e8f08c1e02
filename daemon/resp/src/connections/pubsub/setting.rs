//! Keeps the daemon's copy of `notify-keyspace-events` equal to the cluster's, which is an ordinary key.

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, Request};
use haystack_commands::event_classes::{EventClasses, SETTING_KEY};
use haystack_commands::native::{Change, Native, Output};
use haystack_commands::op::Op;
use haystack_wire::Instant;
use haystack_wire::message::data::{Expiry, Observed, Response, Wanted};
use haystack_wire::message::fetch::Fetch;

use crate::execution::audience::Audience;
use crate::execution::backend::{Backend, Outcome, Owner, PubSubRequest};

const READ_PERIOD: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Setting {
    /// When to read the key. `None` during a read, and on all gateways of a daemon but the first.
    pub(super) due: Option<Instant>,
}

impl Setting {
    /// The command that stores a new value.
    pub(crate) fn store(classes: EventClasses) -> Op {
        let value = Bytes::from(classes.to_string());
        let change = if value.is_empty() { Change::Delete } else { Change::Put(value, Expiry::Never) };
        Op::Native(Native::new(SETTING_KEY, change, Output::OkOrNil))
    }

    /// Applies a value that this daemon has just stored.
    pub(crate) fn handle_stored(audience: &Audience, classes: EventClasses) {
        let mut local = audience.local().write();
        local.setting_changes += 1;
        audience.set_classes(classes);
    }

    pub(super) fn run(&mut self, backend: &mut Backend) {
        if self.due.take_if(|due| *due <= backend.now).is_some() {
            // A peek involves only the leader, so it does not keep an idle partition's replicas busy.
            let keys = vec![Wanted { key: SETTING_KEY, needs_value: true }];
            let request = Request::from(Fetch::peek(keys));
            let changes = backend.audience.local().read().setting_changes;
            backend.submit(
                Owner::PubSub(PubSubRequest::Setting(changes)),
                request,
                backend.now + READ_TIMEOUT,
            );
        }
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Instant,
        audience: &Audience,
        changes: u64,
        outcome: Outcome,
    ) {
        self.due = Some(now + READ_PERIOD);
        let Ok(Answer::Response(Response::Observed { keys, .. })) = outcome else { return };
        let letters = if let [Observed::Present(item)] = &keys[..] { &item.value[..] } else { &[] };
        let local = audience.local().read();
        // The read may have overlapped a `CONFIG SET`, and must not undo it.
        if local.setting_changes == changes {
            audience.set_classes(EventClasses::parse(letters).unwrap_or_default());
        }
    }
}
