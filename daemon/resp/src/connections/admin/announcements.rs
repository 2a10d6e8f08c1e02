//! Updates each daemon's copy of something that a command has changed in the store, before that command is answered
//! (docs/internals/redis.md#confirmations).

use bytes::Bytes;
use haystack_commands::event_classes::EventClasses;
use haystack_wire::Instant;

use crate::connections::scripts::Scripts;
use crate::execution::audience::Audience;
use crate::execution::pubsub::Setting;

const SCRIPT_FLUSH: [&str; 2] = ["script", "flush"];
const SET_EVENT_CLASSES: [&str; 3] = ["config", "set", "notify-keyspace-events"];

/// It travels as the words of its command, which a daemon of an earlier release ignores.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Announcement {
    ScriptsFlushed,
    EventClasses(EventClasses),
}

impl Announcement {
    pub(crate) fn parse(words: &[Bytes]) -> Option<Self> {
        match words {
            [name @ .., letters] if name == SET_EVENT_CLASSES => {
                EventClasses::parse(letters).ok().map(Self::EventClasses)
            }
            _ => (words == SCRIPT_FLUSH).then_some(Self::ScriptsFlushed),
        }
    }

    pub(crate) fn words(self) -> Vec<Bytes> {
        match self {
            Self::ScriptsFlushed => SCRIPT_FLUSH.map(Bytes::from).into(),
            Self::EventClasses(classes) => {
                SET_EVENT_CLASSES.into_iter().map(Bytes::from).chain([classes.to_string().into()]).collect()
            }
        }
    }

    /// Updates this daemon's copy, which all its threads share.
    pub(crate) fn apply(self, now: Instant, scripts: &Scripts, audience: &Audience) {
        match self {
            Self::ScriptsFlushed => scripts.flush(now),
            Self::EventClasses(classes) => Setting::handle_stored(audience, classes),
        }
    }
}
