//! Updates each daemon's copy of something that a command has changed in the store, before that command is answered
//! (docs/internals/redis.md#confirmations).

use bytes::Bytes;
use haystack_wire::message::inspection::RedisCommand;

use super::awaited::Awaited;
use super::connection::Connection;
use super::effects::unconfirmed_by_daemon;
use super::shared::Shared;
use crate::commands::event_classes::EventClasses;
use crate::execution::pubsub::Setting;
use crate::protocol::reply::OK;

const SCRIPT_FLUSH: [&str; 2] = ["script", "flush"];
const SET_EVENT_CLASSES: [&str; 3] = ["config", "set", "notify-keyspace-events"];

/// It travels as the words of its command, which a daemon of an earlier release ignores.
#[derive(Clone, Copy, Debug)]
pub(super) enum Announcement {
    ScriptsFlushed,
    EventClasses(EventClasses),
}

impl Announcement {
    pub(super) fn parse(words: &[Bytes]) -> Option<Self> {
        match words {
            [name @ .., letters] if name == SET_EVENT_CLASSES => {
                EventClasses::parse(letters).ok().map(Self::EventClasses)
            }
            _ => (words == SCRIPT_FLUSH).then_some(Self::ScriptsFlushed),
        }
    }

    fn words(self) -> Vec<Bytes> {
        match self {
            Self::ScriptsFlushed => SCRIPT_FLUSH.map(Bytes::from).into(),
            Self::EventClasses(classes) => {
                SET_EVENT_CLASSES.into_iter().map(Bytes::from).chain([classes.to_string().into()]).collect()
            }
        }
    }

    /// Updates this daemon's copy, which all its threads share.
    pub(super) fn apply(self, shared: &Shared) {
        match self {
            Self::ScriptsFlushed => shared.flush_scripts(),
            Self::EventClasses(classes) => Setting::handle_stored(&shared.backend.audience, classes),
        }
    }
}

impl Connection {
    /// Ends the running command once all daemons have applied its announcement.
    pub(super) fn announce(&mut self, shared: &mut Shared, announcement: Announcement) {
        let is_news = match announcement {
            Announcement::ScriptsFlushed => true,
            // Applications set the classes at each start. A silent daemon can only miss an unconfirmed change.
            Announcement::EventClasses(classes) => {
                let mut unconfirmed = shared.pool.unconfirmed_classes.write();
                if unconfirmed.is_some() || classes != shared.backend.audience.classes() {
                    *unconfirmed = Some(self.id);
                }
                unconfirmed.is_some()
            }
        };
        announcement.apply(shared);
        let command = RedisCommand { words: announcement.words(), owner: None, caller: None, after: None };
        shared.surveys.join(shared.now, self.id, &command);
        self.awaited = Some(Awaited::Announcement { announcement, is_news });
    }

    /// Answers the command once the other daemons have answered its announcement, or have had the time to.
    pub(super) fn end_announcement(
        &mut self,
        shared: &Shared,
        announcement: Announcement,
        is_confirmed: bool,
    ) {
        if !is_confirmed {
            return self.reply(&unconfirmed_by_daemon());
        }
        if let Announcement::EventClasses(_) = announcement {
            shared.pool.unconfirmed_classes.write().take_if(|latest| *latest == self.id);
        }
        self.reply(&OK);
    }
}
