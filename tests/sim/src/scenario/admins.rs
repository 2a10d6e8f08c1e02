//! The behaviour of administrators.

use haystack_kit::Ppm;

/// The administrators' workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct Habits {
    /// The number of administrators.
    pub(crate) administrators: usize,
    /// Mean nanoseconds between two requests of one administrator.
    pub(crate) think: u64,
    /// Weights of the [`AdminAction`]s.
    pub(crate) actions: [u32; AdminAction::ALL.len()],
    /// The share of requests that are dry runs.
    pub(crate) dry: Ppm,
    /// Whether a script sends the requests and reads the replies, instead of the random workload.
    pub(crate) is_scripted: bool,
}

/// The kinds of action that an administrator takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminAction {
    Drain,
    Keep,
    Remove,
    Replace,
    Rebalance,
    Degree,
    Split,
    Lead,
    Abort,
    Set,
    /// Stops a node that is fully drained.
    Retire,
}

impl AdminAction {
    pub(crate) const ALL: [Self; 11] = [
        Self::Drain,
        Self::Keep,
        Self::Remove,
        Self::Replace,
        Self::Rebalance,
        Self::Degree,
        Self::Split,
        Self::Lead,
        Self::Abort,
        Self::Set,
        Self::Retire,
    ];
}
