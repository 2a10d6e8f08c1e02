//! Which way the keys move, and the words that depend on it.

/// Which way the keys move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// From Redis to the cluster.
    #[default]
    Import,
    /// From the cluster to Redis.
    Export,
}

impl Direction {
    pub(super) fn pick<T>(self, import: T, export: T) -> T {
        match self {
            Self::Import => import,
            Self::Export => export,
        }
    }

    pub(super) fn verb(self) -> &'static str {
        self.pick("import", "export")
    }

    /// The preposition before Redis's address.
    pub(super) fn toward(self) -> &'static str {
        self.pick("from", "to")
    }

    /// The side that is written.
    pub(super) fn destination(self) -> &'static str {
        self.pick("the cluster", "the destination")
    }

    /// The ACL rules that the Redis user needs.
    pub(super) fn rights(self) -> &'static str {
        self.pick(
            "~* +@read +info +select +cluster|slots",
            "~* +@read +@write +@transaction +info +select +time +cluster|slots",
        )
    }
}
