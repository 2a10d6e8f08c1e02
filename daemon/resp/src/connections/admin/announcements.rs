//! Updates each daemon's copy of something that a command has changed in the store, before that command is answered
//! (docs/internals/redis.md#confirmations).

use haystack_commands::event_classes::EventClasses;
use haystack_wire::Instant;
use haystack_wire::message::inspection::Control;

use crate::connections::pubsub::receiver::Setting;
use crate::connections::scripts::Scripts;
use crate::execution::audience::Audience;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Announcement {
    ScriptsFlushed,
    EventClasses(EventClasses),
}

impl Announcement {
    pub(crate) fn of(control: &Control) -> Option<Self> {
        match control {
            Control::ScriptsFlushed => Some(Self::ScriptsFlushed),
            Control::EventClasses(letters) => EventClasses::parse(letters).ok().map(Self::EventClasses),
            _ => None,
        }
    }

    pub(crate) fn to_control(self) -> Control {
        match self {
            Self::ScriptsFlushed => Control::ScriptsFlushed,
            Self::EventClasses(classes) => Control::EventClasses(classes.to_string().into()),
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
