//! Which subscribers hear which publishers (docs/reference/redis.md#pubsub).

use haystack_wire::codec::{Decode as _, Encode as _, Reader};
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use serde::{Deserialize, Serialize};

/// A publisher or a subscriber, reduced to what decides whether a message passes between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Party {
    /// The databases that it is in.
    within: Databases,
    /// The databases of its user.
    granted: Databases,
}

impl Party {
    /// A party whose databases are unknown, since a record of feature level 9 does not name them.
    pub const ANYONE: Self = Self { within: Databases::ALL, granted: Databases::ALL };

    /// A publisher is in the database that it has selected. A connection begins in database 0 even if its user lacks that,
    /// and then counts as being in all of its user's databases.
    pub const fn publisher(selected: Database, granted: Databases) -> Self {
        let within = if granted.contains(selected) { Databases::only(selected) } else { granted };
        Self { within, granted }
    }

    /// Like a publisher, except that a subscriber in database 0 is always in all of its user's databases. Client libraries
    /// often select none on the connection that subscribes.
    pub const fn subscriber(selected: Database, granted: Databases) -> Self {
        if selected.number() == 0 {
            Self { within: granted, granted }
        } else {
            Self::publisher(selected, granted)
        }
    }

    /// The publisher of a database's keyspace notifications, which every user of that database hears.
    pub const fn notifier(database: Database) -> Self {
        Self::publisher(database, Databases::ALL)
    }

    /// Whether each party's user has a database that the other party is in. Users of all databases thus always meet, as on
    /// Redis.
    pub const fn meets(self, other: Self) -> bool {
        self.granted.overlaps(other.within) && other.granted.overlaps(self.within)
    }

    /// Whether a user with these databases can publish as this party.
    pub fn is_publisher_with(self, granted: Databases) -> bool {
        Database::all().any(|selected| self == Self::publisher(selected, granted))
    }

    /// Appends both sets of databases.
    pub fn encode(self, out: &mut Vec<u8>) {
        self.within.encode(out);
        self.granted.encode(out);
    }

    /// Reads what [`Self::encode`] has written. Returns `None` if it is malformed.
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self { within: Databases::decode(reader).ok()?, granted: Databases::decode(reader).ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_passes_only_if_each_user_has_the_others_database() {
        let party = |make: fn(Database, Databases) -> Party, (selected, granted): (u8, &str)| {
            make(Database::new(selected).unwrap(), granted.parse().unwrap())
        };
        for (publisher, subscriber, is_heard) in [
            ((1, "all"), (2, "all"), true),
            ((5, "5"), (6, "6"), false),
            ((0, "5"), (0, "6"), false),
            ((0, "5"), (5, "5"), true),
            ((5, "5"), (0, "5"), true),
            ((5, "5"), (1, "all"), false),
            ((5, "5"), (0, "all"), true),
            ((0, "all"), (0, "5"), false),
            ((5, "all"), (0, "5"), true),
            ((5, "5,7"), (0, "6,7"), false),
            ((7, "5,7"), (6, "6,7"), false),
            ((7, "5,7"), (7, "6,7"), true),
        ] {
            let meets = party(Party::publisher, publisher).meets(party(Party::subscriber, subscriber));
            assert_eq!(meets, is_heard, "{publisher:?} to {subscriber:?}");
        }
    }
}
