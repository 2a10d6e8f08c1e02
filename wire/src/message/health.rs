//! What nodes tell each other about their health (docs/internals/membership.md#health).

use super::format::{Amount, Counter, Fixed, Flag, Many, Maybe, Plain, record, tagged};
use crate::ids::NodeId;

/// The most terms in a [`Checkup`], which must fit into one datagram.
pub const TERMS_LIMIT: usize = 48;

/// How well a node is suited for roles, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// Nothing is known against the node.
    #[default]
    Fit,
    /// It was impaired a short while ago. Rebalancing gives it no leaders.
    Recovering,
    /// It is recovering, and not for the first time.
    Unstable,
    /// It works clearly worse than its peers.
    Impaired,
}

impl Fitness {
    /// Whether roles and clients should leave the node, if another can take them.
    pub const fn is_avoided(self) -> bool {
        matches!(self, Self::Unstable | Self::Impaired)
    }
}

/// Declares each concern once, with its tag on the wire and its name in statuses and metrics.
macro_rules! concerns {
    ($($(#[$doc:meta])+ $tag:literal => $concern:ident $name:literal,)+) => {
        /// A reason why a node needs an operator's attention.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Concern {
            $($(#[$doc])+ $concern,)+
        }

        impl Concern {
            /// All concerns.
            pub const ALL: &[Self] = &[$(Self::$concern),+];

            /// The name in statuses and metrics.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$concern => $name,)+
                }
            }
        }

        tagged!(Concern { $($tag => $concern),+ });
    };
}

concerns! {
    /// Its links lose this percentage of their packets.
    1 => Loss "packet_loss",
    /// Its round trips take this many milliseconds longer than usual.
    2 => Delay "delay",
    /// It cannot exchange packets with a running peer. The amount is the [`mark`] of that peer.
    3 => Cut "cut",
    /// Its links to this many peers carry small packets, but not those of the usual size.
    4 => Mtu "mtu",
    /// Its process has lately stood still for this many milliseconds in all.
    5 => Pauses "pauses",
    /// It needs more than the thousandths of a core that it gets.
    6 => Processor "processor",
    /// It is [`Fitness::Recovering`] for this many more seconds.
    7 => Recovering "recovering",
    /// It is [`Fitness::Unstable`] for this many more seconds.
    8 => Unstable "unstable",
    /// Its wall clock is this many milliseconds ahead of most peers'.
    9 => ClockAhead "clock_ahead",
    /// Its wall clock is this many milliseconds behind.
    10 => ClockBehind "clock_behind",
    /// One of its replicas is this many seconds behind its group.
    11 => Lag "lag",
    /// Its latest reload has failed.
    12 => ReloadFailed "reload_failed",
    /// It accepts other cluster keys than its peers.
    13 => Keys "keys",
    /// Its `value_limit`, which is the amount, is lower than its peers'.
    14 => ValueLimit "value_limit",
    /// It alone has no Redis port that other hosts can reach.
    15 => RedisPort "redis_port",
    /// Its Redis port refuses clients, although the node is ready.
    16 => NotServing "not_serving",
    /// It takes only this many Redis connections, far fewer than its peers.
    17 => Connections "connections",
    /// It has other users or passwords than its peers.
    18 => Users "users",
    /// It has TLS and its peers do not, or the reverse.
    19 => Tls "tls",
    /// Its Sentinel port has other names or requirements than its peers'.
    20 => Sentinel "sentinel",
    /// Its certificate has expired, or is not valid yet.
    21 => CertificateInvalid "certificate_invalid",
    /// Its certificate expires in this many seconds.
    22 => CertificateExpiring "certificate_expiring",
    /// Its certificate comes from another authority than its peers'. The amount is an [`IssuerFault`].
    23 => CertificateIssuer "certificate_issuer",
    /// Its certificate lacks a name that all its peers' have.
    24 => CertificateName "certificate_name",
    /// Its certificate, unlike a peer's, lacks the address that Sentinel gives to clients.
    25 => CertificateAddress "certificate_address",
    /// Its links lose this percentage of their packets, but its peers are no better.
    26 => SharedLoss "shared_loss",
    /// Its config file has this many changes that need a restart.
    27 => RestartPending "restart_pending",
    /// Its files have changes of this many users, which the shared configuration overrides.
    28 => IgnoredUsers "ignored_users",
    /// Its key file has a new key, but also a retired one.
    29 => IgnoredKeys "ignored_keys",
    /// Its config sets this `memory_limit`, which the shared configuration overrides.
    30 => IgnoredMemoryLimit "ignored_memory_limit",
    /// Its memory holds only this much of the cluster's `memory_limit`.
    31 => MemoryLimit "memory_limit",
    /// Its config has cache rules that the cluster does not follow.
    32 => IgnoredCaches "ignored_caches",
    /// It has lately refused Redis connections beyond this number, which its config sets.
    33 => ConnectionLimit "connection_limit",
    /// It has lately refused Redis connections beyond this number, for lack of file descriptors.
    34 => ConnectionFiles "connection_files",
    /// It has lately refused Redis connections beyond this number, for lack of memory.
    35 => ConnectionMemory "connection_memory",
    /// It is in memory mode because of its state directory, and its config does not ask for that.
    36 => MemoryMode "memory_mode",
}

/// How a certificate's issuer differs from the peers'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IssuerFault {
    /// Most peers have another one.
    Foreign = 0,
    /// It is the old CA of a rotation that is under way, or the host still lists a CA that a peer has retired.
    Superseded = 1,
    /// A peer has retired it.
    Retired = 2,
}

impl IssuerFault {
    /// The fault that a finding's amount stands for.
    pub const fn of(amount: u64) -> Self {
        match amount {
            1 => Self::Superseded,
            2 => Self::Retired,
            _ => Self::Foreign,
        }
    }
}

/// The start of a node's ID, as the amount of a finding.
pub fn mark(node: NodeId) -> u64 {
    node.0[..6].iter().fold(0, |mark, byte| mark << 8 | u64::from(*byte))
}

/// A concern that applies to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong.
    pub concern: Concern,
    /// The figure that the concern describes, or 0.
    pub amount: u64,
}

impl Finding {
    /// A finding without a figure.
    pub const fn of(concern: Concern) -> Self {
        Self { concern, amount: 0 }
    }
}

/// A setting on which clients depend, so that a difference makes them fail when they move to another daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// The concern that a difference raises.
    pub concern: Concern,
    /// The setting, or a digest of it.
    pub value: u64,
}

/// The measurements by which nodes compare themselves. Less is better in each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signs {
    /// The loss on a typical link.
    pub loss_percent: u32,
    /// How much longer than usual a round trip takes on a typical link.
    pub delay_ms: u32,
    /// The links to running peers that are cut, or drop packets of the usual size.
    pub broken_links: u32,
    /// For how long the process has lately stood still.
    pub paused_ms: u32,
    /// The thousandths of one core that the process cannot get.
    pub denied_permille: u32,
}

/// A node's verdict on itself, and what its peers need for theirs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vitals {
    /// The verdict.
    pub fitness: Fitness,
    /// Its reason, unless the node is fit.
    pub finding: Option<Finding>,
    /// The worst measurements of the last several seconds.
    pub signs: Signs,
}

/// A measurement of the path to a peer. It travels with each heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// One more than in the previous probe.
    pub sequence: u64,
    /// The sender's monotonic clock.
    pub sent_us: u64,
    /// The sender's wall clock, if it has one.
    pub unix_ms: Option<u64>,
    /// What the sender has seen of the receiver's probes, if any has arrived.
    pub echo: Option<Echo>,
    /// The sender's health.
    pub vitals: Vitals,
}

/// What arrives of a peer's probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echo {
    /// The `sent_us` of the newest one.
    pub sent_us: u64,
    /// The time since that one arrived.
    pub held_us: u64,
    /// The share that was lost.
    pub loss_percent: u32,
    /// Whether they arrive, but the padded checkups do not.
    pub lacks_checkups: bool,
    /// The shortest round trip of the last day.
    pub usual_us: u64,
}

/// All that a node has found about itself. It is sent once per second.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkup {
    /// The latest probe, if the receiver gets probes. The datagram is then padded.
    pub sequence: Option<u64>,
    /// The sender's health.
    pub vitals: Vitals,
    /// Its findings, apart from that of its vitals.
    pub findings: Vec<Finding>,
    /// Its terms.
    pub terms: Vec<Term>,
}

tagged!(Fitness { 1 => Fit, 2 => Recovering, 3 => Unstable, 4 => Impaired });
record!(Finding { concern: Plain, amount: Amount });
record!(Term { concern: Plain, value: Fixed });
record!(Signs {
    loss_percent: Amount,
    delay_ms: Amount,
    broken_links: Amount,
    paused_ms: Amount,
    denied_permille: Amount
});
record!(Vitals { fitness: Plain, finding: Maybe(Plain), signs: Plain });
record!(Probe {
    sequence: Counter,
    sent_us: Amount,
    unix_ms: Maybe(Amount),
    echo: Maybe(Plain),
    vitals: Plain
});
record!(Echo {
    sent_us: Amount,
    held_us: Amount,
    loss_percent: Amount,
    lacks_checkups: Flag,
    usual_us: Amount
});
record!(Checkup {
    sequence: Maybe(Counter),
    vitals: Plain,
    findings: Many::cut(Concern::ALL.len(), 2, Plain),
    terms: Many::cut(TERMS_LIMIT, 9, Plain)
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Encode as _, VARINT_MAX};
    use crate::link::DATAGRAM_MAX_BYTES;
    use crate::message::PeerMessage;

    #[test]
    fn every_finding_fits_into_one_datagram() {
        let findings: Vec<_> =
            Concern::ALL.iter().map(|concern| Finding { concern: *concern, amount: VARINT_MAX }).collect();
        let vitals = Vitals { finding: Some(findings[0]), ..Vitals::default() };
        let terms = vec![Term { concern: Concern::Users, value: 0 }; 2 * TERMS_LIMIT];
        let checkup = Checkup { sequence: Some(1 << 59), vitals, findings, terms };
        assert!(
            PeerMessage::Checkup(Box::new(checkup)).encoded_len() + size_of::<Signs>() * 2
                <= DATAGRAM_MAX_BYTES
        );
    }
}
