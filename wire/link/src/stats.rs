//! Endpoint counters, including one for every reason to drop a datagram.

use crate::datagram::DropReason;

/// A counter with its metric name and help text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counter {
    /// The metric name, in lower case with underscores.
    pub name: &'static str,
    /// The help text: one sentence on what the counter counts.
    pub about: &'static str,
    /// The current value.
    pub count: u64,
}

impl From<Counter> for (&'static str, u64) {
    /// The name and the count.
    fn from(counter: Counter) -> Self {
        (counter.name, counter.count)
    }
}

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)*) => {
        /// An endpoint's counters. All are monotonic except the gauges `links` and `half_open`.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct LinkStats {
            $($(#[doc = $doc])+ pub $name: u64,)*
            /// Datagrams that failed validation or authentication, by [`DropReason::index`].
            pub dropped: [u64; DropReason::COUNT],
        }

        impl LinkStats {
            /// All counters with their names; those of [`LinkStats::dropped`] begin with `drop_`.
            pub fn iter(&self) -> impl Iterator<Item = Counter> {
                let named = [$(Counter {
                    name: stringify!($name),
                    about: concat!($($doc),+).trim_ascii_start(),
                    count: self.$name,
                },)*];
                let about = "Datagrams dropped during header validation or authentication.";
                let dropped = DROP_NAMES.into_iter().zip(self.dropped);
                named.into_iter().chain(dropped.map(move |(name, count)| Counter { name, about, count }))
            }
        }
    };
}

/// The counter names for [`DropReason::NAMES`]: each name with the prefix `drop_`.
const DROP_NAMES: [&str; DropReason::COUNT] = [
    "drop_short",
    "drop_foreign",
    "drop_version",
    "drop_kind",
    "drop_network",
    "drop_own",
    "drop_unsealed",
    "drop_sealed",
    "drop_unknown_key",
    "drop_key_phase",
    "drop_role",
    "drop_packet_number",
    "drop_not_authentic",
    "drop_malformed",
];

counters! {
    /// Datagrams received.
    datagrams_in,
    /// Datagram bytes received.
    bytes_in,
    /// Datagrams sent.
    datagrams_out,
    /// Datagram bytes sent.
    bytes_out,
    /// Messages delivered.
    messages_in,
    /// Messages queued for sending.
    messages_out,
    /// Fair-loss messages delivered.
    fair_loss_in,
    /// Fair-loss messages queued for sending.
    fair_loss_out,
    /// Fair-loss messages dropped because newer ones displaced them or no path existed.
    fair_loss_dropped,
    /// Duplicate messages or fragments received.
    duplicate_messages,
    /// Connectionless gossip messages received.
    gossip_in,
    /// Connectionless gossip messages sent.
    gossip_out,
    /// Gossip messages dropped because the receive queue was full.
    drop_gossip_full,
    /// Messages refused because a window was full.
    would_block,
    /// Acknowledgement-only datagrams sent.
    ack_only_out,
    /// Path MTU probes sent.
    mtu_probes,
    /// Times a path's MTU was reduced.
    paths_narrowed,
    /// Links migrated to a new peer address.
    addresses_followed,
    /// Packets declared lost.
    packets_lost,
    /// Packets declared lost but later acknowledged.
    packets_spuriously_lost,
    /// Probe timeouts.
    probe_timeouts,
    /// Duplicate packets.
    drop_duplicate,
    /// Packets below the window.
    drop_old,
    /// Short-header datagrams for an unknown connection.
    drop_unknown_connection,
    /// Packets dropped because the reassembly buffer was full; the sender retransmits them.
    drop_assembly_full,
    /// RESETs that match no association.
    drop_stale_reset,
    /// Handshake responses that match no pending handshake.
    drop_stale_answer,
    /// Datagrams from processes confirmed dead.
    drop_gone,
    /// Datagrams from another process that uses this process's identity.
    drop_conflict,
    /// Peer handshakes dropped because one of the two nodes may run on a copied disk.
    drop_possible_copy,
    /// HELLOs ignored because this endpoint does not accept connections.
    drop_not_accepting,
    /// HELLOs dropped in a simultaneous open, in which the lower node ID wins.
    drop_simultaneous,
    /// Handshakes refused because the link limit was reached.
    drop_links_full,
    /// Handshake confirmations for a superseded session, and outdated HELLOs.
    drop_outdated_handshake,
    /// HELLOs with no version in common, answered with a VERNEG.
    version_mismatch,
    /// Handshakes refused because the other program's release is too old or too new for this one.
    release_mismatch,
    /// Long-header datagrams dropped because the send queue was full.
    drop_outbox_full,
    /// RESETs suppressed by the rate limit or to prevent amplification.
    reset_suppressed,
    /// HELLOs sent.
    hello_out,
    /// RETRYs sent.
    retry_out,
    /// WELCOMEs sent.
    welcome_out,
    /// RESETs sent.
    reset_out,
    /// RESETs accepted.
    reset_in,
    /// Handshakes that hit the limit on half-open connections.
    half_open_full,
    /// Half-open handshakes that timed out.
    half_open_expired,
    /// Handshakes completed.
    handshakes,
    /// Unknown frames skipped.
    unknown_frames,
    /// Links closed because the peer violated the protocol.
    violations,
    /// Current number of links.
    links,
    /// Current number of half-open handshakes.
    half_open,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_counter_names_match_drop_reasons() {
        let names: Vec<String> = DropReason::NAMES.iter().map(|name| format!("drop_{name}")).collect();
        assert_eq!(names, DROP_NAMES);
        let stats = LinkStats { links: 3, ..LinkStats::default() };
        assert!(
            stats
                .iter()
                .any(|counter| counter
                    == Counter { name: "links", about: "Current number of links.", count: 3 })
        );
    }
}
