//! The messages that a write buffer's commands have published. They are posted with the buffer's commit.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_wire::database::Database;
use serde::{Deserialize, Serialize};

use super::WriteBuffer;
use crate::event_classes::{Event, EventClasses, GENERIC, NEW};
use crate::protocol::{Limit, Reply};
use crate::pubsub::{Message, Party, Publication, Topic, is_notified};

/// How often an optimistic transaction repeats its evaluation for the sake of exact counts. Only a script that chooses
/// its channels by earlier counts needs more than one repetition.
const RECOUNTS_MAX: u8 = 4;
/// The most channels whose subscribers one script may count.
const ASKED_MAX: usize = 1024;

/// Collects what a buffer's commands publish.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outbox {
    /// The events that cause keyspace notifications.
    pub classes: EventClasses,
    /// The numbers of receivers that are known, by channel and publisher. Any other number is guessed to be 0.
    receivers: BTreeMap<(Topic, Party), u64>,
    recounts: u8,
    /// The same for `PUBSUB NUMSUB`, which does not count patterns.
    subscribers: BTreeMap<(Topic, Party), u64>,
    /// The channels whose subscribers scripts have counted.
    pub(super) asked: BTreeSet<(Topic, Party)>,
    /// The messages and notifications, in the order of their commands.
    pub publications: Vec<(Database, Publication)>,
    /// While notifications are on, the keys that the running command has changed but not reported, each with whether
    /// it existed before.
    pub(crate) changed: Option<BTreeMap<Bytes, bool>>,
}

impl Outbox {
    /// An empty outbox with the same settings and counts.
    pub fn emptied(&self) -> Self {
        Self {
            classes: self.classes,
            receivers: self.receivers.clone(),
            subscribers: self.subscribers.clone(),
            ..Self::default()
        }
    }

    /// The number of a channel's subscribers that hear a publisher, or a guess that [`Self::count_subscribers`] corrects.
    pub(crate) fn subscribers(&mut self, channel: Topic, publisher: Party) -> Result<u64, Reply> {
        let question = (channel, publisher);
        if self.asked.len() >= ASKED_MAX && !self.asked.contains(&question) {
            return Err(Limit::Keys.final_error(format!(
                "ERR a script may count the subscribers of {ASKED_MAX} channels; split it"
            )));
        }
        let count = self.subscribers.get(&question).copied().unwrap_or(0);
        self.asked.insert(question);
        Ok(count)
    }

    /// Learns the numbers of subscribers that an evaluation has guessed, and returns whether it must be repeated.
    pub fn count_subscribers(
        &mut self,
        evaluated: &Self,
        mut count: impl FnMut(&Topic, Party) -> u64,
    ) -> bool {
        let known = self.subscribers.len();
        for question @ (channel, publisher) in &evaluated.asked {
            if !self.subscribers.contains_key(question)
                && let subscribers @ 1.. = count(channel, *publisher)
            {
                self.subscribers.insert(question.clone(), subscribers);
            }
        }
        self.subscribers.len() > known
    }

    /// Learns the counts that an evaluation has guessed, and returns whether the evaluation must be repeated.
    pub fn count_receivers(&mut self, evaluated: &Self, mut count: impl FnMut(&Message) -> u64) -> bool {
        let mut was_wrong = false;
        for (_, publication) in &evaluated.publications {
            if let Publication::Message(message) = publication
                && self.recounts < RECOUNTS_MAX
                && let question = (message.channel.clone(), message.publisher)
                && !self.receivers.contains_key(&question)
                && let receivers @ 1.. = count(message)
            {
                self.receivers.insert(question, receivers);
                was_wrong = true;
            }
        }
        self.recounts += u8::from(was_wrong);
        was_wrong
    }
}

impl WriteBuffer {
    /// Publishes a message, and returns the number of its receivers.
    pub(crate) fn publish(&mut self, database: Database, message: &Message) -> Result<u64, Reply> {
        self.add_publication(database, Publication::Message(message.clone()));
        self.spend(0, 0)?;
        Ok(self.outbox.receivers.get(&(message.channel.clone(), message.publisher)).copied().unwrap_or(0))
    }

    /// Notifies of these events if the running command has changed the key, and also if it has created or emptied the key.
    /// A key that it has deleted gets only `del`. Call this after the last change; further calls do nothing.
    pub(crate) fn report(&mut self, key: &Bytes, events: &[Event]) {
        let Some(existed) = self.outbox.changed.as_mut().and_then(|changed| changed.remove(key)) else {
            return;
        };
        let is_deleted = self.get(key).is_none();
        let exists = !is_deleted && self.draft_mut(key).is_none_or(|draft| !draft.is_emptied());
        let new = (exists && !existed).then_some((NEW, "new"));
        let del = (existed && !exists).then_some((GENERIC, "del"));
        for (class, name) in new.iter().chain(events.iter().filter(|_| !is_deleted)).chain(&del) {
            self.notify(key, *class, name);
        }
    }

    /// Publishes a keyspace notification, if its class is enabled.
    pub(crate) fn notify(&mut self, key: &Bytes, class: u8, name: &'static str) {
        let classes = self.outbox.classes;
        if classes.covers_commands() && classes.has(class) && is_notified(key) {
            let event = Publication::Event { key: key.clone(), name: name.into(), classes };
            self.add_publication(Database::split(key).0, event);
        }
    }

    /// A publication counts as a write, so that its command is never repeated after an uncertain commit.
    pub(super) fn add_publication(&mut self, database: Database, publication: Publication) {
        self.written_bytes += publication.bytes();
        self.writes += 1;
        // The commit copies it into a post.
        self.meter.hold(2 * (size_of::<Publication>() + publication.bytes()));
        if !self.is_exhausted() {
            self.outbox.publications.push((database, publication));
        }
    }

    /// Notes that the running command is about to change a key.
    pub(super) fn note_change(&mut self, key: &Bytes) {
        if self.outbox.changed.as_ref().is_some_and(|changed| !changed.contains_key(key)) {
            let existed = self.get(key).is_some();
            self.outbox.changed.get_or_insert_default().insert(key.clone(), existed);
        }
    }
}
