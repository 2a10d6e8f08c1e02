//! The kinds of faults that strike at a moment. What misbehaves all the time is the scenario's.

macro_rules! faults {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)*) => {
        /// What is done to the system on purpose, at a moment.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Fault {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Fault {
            /// All kinds.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Whether it is of consensus storms, churn or durable daemons only.
            pub(crate) const fn is_special(self) -> bool {
                matches!(
                    self,
                    Self::StallSource | Self::Zombie | Self::Carousel | Self::Turnover | Self::Meddle
                        | Self::PowerCut | Self::Blackout | Self::AimedCut | Self::FailedSync | Self::FullDisk | Self::Rot
                )
            }

            /// The name, as reports and switches know it.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

faults! {
    /// Nothing passes from one daemon to another.
    CutOneWay = "cut_one_way",
    /// Nothing passes between two daemons.
    CutBothWays = "cut_both_ways",
    /// A daemon hears nobody, clients included.
    Deafen = "deafen",
    /// Nobody hears a daemon, clients included.
    Mute = "mute",
    /// A daemon is cut off from the other daemons; clients reach it.
    IsolatePeers = "isolate_peers",
    /// A daemon is cut off from everything.
    Isolate = "isolate",
    /// The daemons fall into two parts, and so do the clients.
    Split = "split",
    /// Two parts with one daemon in both.
    Bridge = "bridge",
    /// Each daemon reaches only its neighbours in a row (docs/internals/consensus.md#election).
    Chain = "chain",
    /// Every daemon but one reaches only that one (quorum-loss).
    Star = "star",
    /// Each direction is cut or not, at random.
    RandomCuts = "random_cuts",
    /// A leader loses one follower, then all: whoever follows it lacks entries or finds one that does.
    Depose = "depose",
    /// A daemon is cut off just when it has begun to lead; others may come back then.
    Ambush = "ambush",
    /// What the other daemons send to one takes long: it hears what was true.
    SlowNews = "slow_news",
    /// A daemon that has just begun to lead hears nothing of another: the source of its adoption, perhaps.
    StallSource = "stall_source",
    /// A leader hears late what was true, and stands still until it is true no longer.
    Zombie = "zombie",
    /// A daemon falls behind the leader, then the leader is alone and all others reach that daemon only (Omni-Paxos).
    Constrained = "constrained",
    /// Only one majority of the daemons is linked at a time, and the next one as soon as one of it begins to lead.
    Carousel = "carousel",
    /// A client is cut off from a daemon.
    CutClient = "cut_client",
    /// A client is heard, and hears no daemon: what it asks for happens, and nobody tells it.
    DropReplies = "drop_replies",
    /// A direction loses many datagrams.
    Lossy = "lossy",
    /// A direction takes long.
    Slow = "slow",
    /// What is sent in a direction waits, and arrives all at once.
    Clog = "clog",
    /// All directions from a daemon take long.
    SlowHost = "slow_host",
    /// A direction loses large datagrams.
    Squeeze = "squeeze",
    /// A daemon stands still, as after SIGSTOP.
    Pause = "pause",
    /// All daemons stand still together.
    PauseAll = "pause_all",
    /// A daemon computes slowly.
    SlowCpu = "slow_cpu",
    /// A daemon dies; a new process comes to its address later.
    Crash = "crash",
    /// Who leads a group dies; a new process comes to its address later.
    CrashLeader = "crash_leader",
    /// The coordinator dies; a new process comes to its address later.
    CrashCoordinator = "crash_coordinator",
    /// A node that is to get a replica dies before it has it; a new process comes to its address later.
    CrashNewcomer = "crash_newcomer",
    /// A daemon dies and its state directory is lost; a new process comes to its address later.
    CrashAndWipe = "crash_and_wipe",
    /// A daemon is told to stop, hands leadership over, and ends; a new process comes later.
    Stop = "stop",
    /// A client dies; a new one comes to its address.
    CrashClient = "crash_client",
    /// A client stands still.
    PauseClient = "pause_client",
    /// A host's clock jumps ahead.
    ClockJump = "clock_jump",
    /// A client has another address from one moment to the next, as behind a router that forgot it.
    ClientMoves = "client_moves",
    /// A daemon has another address for a while, and nobody is told.
    DaemonMoves = "daemon_moves",
    /// A daemon's disk is slow.
    SlowDisk = "slow_disk",
    /// Recorded old datagrams arrive again.
    Replay = "replay",
    /// Datagrams that nobody sent arrive, also from addresses that do not exist.
    Forge = "forge",
    /// Recorded calls arrive again, from addresses from which nobody called: whoever lives there must not be flooded.
    Spoof = "spoof",
    /// A daemon's socket buffer is small.
    SmallBuffer = "small_buffer",
    /// Somebody on whom a change of a group depends fails in the middle of it.
    Turnover = "turnover",
    /// An administrator gives an order in the middle of a change.
    Meddle = "meddle",
    /// A durable daemon's host loses power.
    PowerCut = "power_cut",
    /// All durable daemons' hosts lose power at once.
    Blackout = "blackout",
    /// Power is lost during a start, a write, a checkpoint, or a change of views.
    AimedCut = "aimed_cut",
    /// A sync fails, and leaves its pages readable.
    FailedSync = "failed_sync",
    /// A disk has little or no space left.
    FullDisk = "full_disk",
    /// A file is damaged or lost.
    Rot = "rot",
}
