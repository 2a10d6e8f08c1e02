//! The questions that a node passes to its Redis port.
//!
//! A [`Control`] is encoded as a [`RedisCommand`] with fixed words. A daemon ignores words that it does not know.

use bytes::Bytes;

use super::RedisCommand;

const PING: [&str; 1] = ["ping"];
const FAILOVER: [&str; 2] = ["sentinel", "failover"];
const SCRIPT_FLUSH: [&str; 2] = ["script", "flush"];
const SET_EVENT_CLASSES: [&str; 3] = ["config", "set", "notify-keyspace-events"];

/// A question to a daemon's Redis port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortQuestion {
    /// The recent commands and the clients.
    Activity,
    /// A user's command about the connections or the slow logs of all daemons.
    Command(RedisCommand),
    /// A request of a gateway or of `haystackctl`.
    Control(Control),
}

/// A request that concerns the port as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// Any answer shows that the port runs.
    Ping,
    /// Asks the Sentinel primary to resign. The answer's count is a [`Failover`](crate::message::gateways::Failover).
    Failover,
    /// Asks how many connections use each password. The answer's lines are `NAME HASH COUNT`.
    CountLogins,
    /// The stored scripts were deleted.
    ScriptsFlushed,
    /// `notify-keyspace-events` was set to these letters.
    EventClasses(Bytes),
}

#[doc(hidden)]
impl From<Control> for RedisCommand {
    fn from(control: Control) -> Self {
        let (name, argument): (&[&'static str], _) = match control {
            Control::Ping => (&PING, None),
            Control::Failover => (&FAILOVER, None),
            Control::CountLogins => (&Self::PASSWORDS, None),
            Control::ScriptsFlushed => (&SCRIPT_FLUSH, None),
            Control::EventClasses(letters) => (&SET_EVENT_CLASSES, Some(letters)),
        };
        let words = name.iter().copied().map(Bytes::from).chain(argument).collect();
        Self { words, owner: None, caller: None, after: None }
    }
}

impl PortQuestion {
    /// Decodes the command of a `Question::Redis`.
    pub fn of(command: RedisCommand) -> Self {
        Self::Control(match &command.words[..] {
            words if words == PING => Control::Ping,
            words if words == FAILOVER => Control::Failover,
            words if words == RedisCommand::PASSWORDS => Control::CountLogins,
            words if words == SCRIPT_FLUSH => Control::ScriptsFlushed,
            [name @ .., letters] if name == SET_EVENT_CLASSES => Control::EventClasses(letters.clone()),
            _ => return Self::Command(command),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_control_has_its_released_words() {
        for (control, words) in [
            (Control::Ping, "ping"),
            (Control::Failover, "sentinel failover"),
            (Control::CountLogins, "acl passwords"),
            (Control::ScriptsFlushed, "script flush"),
            (Control::EventClasses("Ex".into()), "config set notify-keyspace-events Ex"),
        ] {
            let command = RedisCommand::from(control.clone());
            assert_eq!(command.words, Vec::from_iter(words.split(' ')));
            assert_eq!(PortQuestion::of(command), PortQuestion::Control(control));
        }
    }
}
