//! The kinds of discrete faults. Continuous ones, such as packet loss, are rates in the scenario.

macro_rules! faults {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)*) => {
        /// A kind of fault that the injector can start.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Fault {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Fault {
            /// All kinds.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Whether only the consensus storm, churn or durable scenarios enable this fault.
            pub(crate) const fn is_special(self) -> bool {
                matches!(
                    self,
                    Self::StallSource | Self::Zombie | Self::Carousel | Self::Turnover | Self::Meddle
                        | Self::PowerCut | Self::Blackout | Self::AimedCut | Self::FailedSync | Self::FullDisk | Self::Rot
                )
            }

            /// The name used in reports and by `--without`.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

faults! {
    /// The link from one daemon to another drops all datagrams.
    CutOneWay = "cut_one_way",
    /// The link between two daemons drops all datagrams in both directions.
    CutBothWays = "cut_both_ways",
    /// All datagrams to a daemon are dropped, including those from clients.
    Deafen = "deafen",
    /// All datagrams from a daemon are dropped, including those to clients.
    Mute = "mute",
    /// A daemon is cut off from the other daemons; clients reach it.
    IsolatePeers = "isolate_peers",
    /// A daemon is cut off from everything.
    Isolate = "isolate",
    /// The network splits into two sides, each with daemons and clients.
    Split = "split",
    /// The daemons split into two sides, and one daemon reaches both.
    Bridge = "bridge",
    /// The daemons form a chain in which each reaches only its neighbours (docs/internals/consensus.md#election).
    Chain = "chain",
    /// All daemons reach only one hub daemon (the quorum-loss scenario of Omni-Paxos).
    Star = "star",
    /// A random subset of the one-way links between daemons is cut.
    RandomCuts = "random_cuts",
    /// A leader is cut off from one follower and then from the rest, so logs differ at the next election.
    Depose = "depose",
    /// A newly elected leader is isolated. Other link faults may heal at the same moment.
    Ambush = "ambush",
    /// Datagrams from all peers to one daemon are delayed, so it acts on stale messages.
    SlowNews = "slow_news",
    /// A newly elected leader stops receiving from one peer, possibly the one whose log it is adopting.
    StallSource = "stall_source",
    /// A leader is paused while replies to it are delayed, so it resumes with stale acknowledgements.
    Zombie = "zombie",
    /// A follower falls behind, and then becomes the only daemon that reaches a majority (Omni-Paxos).
    Constrained = "constrained",
    /// Only one majority of the daemons is connected at a time. As soon as it elects a leader, a new random majority is
    /// chosen.
    Carousel = "carousel",
    /// A client is cut off from a daemon.
    CutClient = "cut_client",
    /// A client's requests arrive, but all replies to it are dropped.
    DropReplies = "drop_replies",
    /// A one-way link has heavy packet loss.
    Lossy = "lossy",
    /// A one-way link has a long delay.
    Slow = "slow",
    /// A one-way link holds datagrams back, and then delivers them in a burst.
    Clog = "clog",
    /// All datagrams from a daemon are delayed.
    SlowHost = "slow_host",
    /// A one-way link drops large datagrams.
    Squeeze = "squeeze",
    /// A daemon is paused, as by SIGSTOP.
    Pause = "pause",
    /// All daemons are paused at once.
    PauseAll = "pause_all",
    /// A daemon computes slowly.
    SlowCpu = "slow_cpu",
    /// A daemon crashes and restarts later.
    Crash = "crash",
    /// A group's leader crashes and restarts later.
    CrashLeader = "crash_leader",
    /// The coordinator crashes and restarts later.
    CrashCoordinator = "crash_coordinator",
    /// A learner crashes before it joins its group, and restarts later.
    CrashLearner = "crash_newcomer",
    /// A daemon crashes, and restarts later with an empty state directory.
    CrashAndWipe = "crash_and_wipe",
    /// A daemon stops gracefully and restarts later.
    Stop = "stop",
    /// A client crashes and restarts later.
    CrashClient = "crash_client",
    /// A client is paused.
    PauseClient = "pause_client",
    /// A host's clock jumps ahead.
    ClockJump = "clock_jump",
    /// A client's address changes, as after NAT rebinding.
    ClientMoves = "client_moves",
    /// A daemon's address changes temporarily, without notice to its peers.
    DaemonMoves = "daemon_moves",
    /// A daemon's disk is slow.
    SlowDisk = "slow_disk",
    /// Recorded old datagrams arrive again.
    Replay = "replay",
    /// Random or corrupted datagrams arrive, some from unknown addresses.
    Forge = "forge",
    /// Handshakes are replayed from forged addresses. The replies must not amplify the traffic.
    Spoof = "spoof",
    /// A daemon's socket buffer is small.
    SmallBuffer = "small_buffer",
    /// A node that takes part in a reconfiguration fails in the middle of it.
    Turnover = "turnover",
    /// An administrator sends a request in the middle of a reconfiguration.
    Meddle = "meddle",
    /// A durable daemon's host loses power.
    PowerCut = "power_cut",
    /// All durable daemons' hosts lose power at once.
    Blackout = "blackout",
    /// Power is lost during a start, a write, a checkpoint, or a change of views.
    AimedCut = "aimed_cut",
    /// An fsync fails, but the unsynced data stays readable in the page cache.
    FailedSync = "failed_sync",
    /// A disk has little or no space left.
    FullDisk = "full_disk",
    /// A file is damaged or lost.
    Rot = "rot",
}

/// A fault that recurs throughout the fault phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    /// Several disks complete no write.
    StalledDisks,
    /// A thread of a gateway stands still.
    StalledThread,
    /// A reload lowers the memory limit of several daemons below their usage.
    LowMemory,
    /// Several disks carry less than the caches on them, until the next such shortage chooses others.
    SmallDisks,
}
