//! A session belongs to the key that opened it (docs/internals/consensus.md#client-sessions).
//!
//! A session's ID is a log position, which anyone can guess. Its user could read the cached replies, take the sequence
//! numbers of later writes, or drop the decisions of transactions. The log therefore records each session's owner, and a
//! leader refuses every other key. A [trusted](Principal::TRUSTED) client may use any session, since gateways commit with the
//! receipts of other gateways, and leaders finish any client's transactions.
//!
//! # Transactions
//!
//! A participant also acts on a transaction's ID: it stages parts under it, and has the primary fence it once a lock is
//! overdue. Before it accepts an ID from a user, it asks the primary for the owner, and refuses the call as `Overloaded`
//! until the answer has come. A shared key is not checked. It can thereby make another key's transaction or write fail without
//! effect, as it can by locking the keys, but it learns no reply.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_wire::codec::{decode_whole, encode_whole};
use haystack_wire::grant::Denial;
use haystack_wire::ids::{SessionId, Slot};
use haystack_wire::message::access::{Ownership, Principal};
use haystack_wire::message::client::{BorrowedWrite, Command, Refusal};
use haystack_wire::message::data::{Call, Kind, TransactionId};
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::large::{LARGE_SEQ, LargeCall};
use haystack_wire::message::query::Query;

use super::Out;
use super::context::Context;
use super::proposals::Proposals;

/// A leader that has this many answers from other partitions forgets them, and asks again.
const ANSWERS_MAX: usize = 4096;

/// Whether the bytes of a command open a session or a large commit.
#[inline]
pub(crate) const fn is_opening(command: &[u8]) -> bool {
    Command::is_open(command) || LargeCall::is_open(command)
}

/// The entry to append for an [opening](is_opening) command. Only the leader names the owner, whatever the client has sent.
#[cold]
pub(crate) fn with_owner(command: &Bytes, owner: Principal) -> Result<Bytes, Refusal> {
    let is_user = matches!(owner, Principal::User(_));
    if let Some(LargeCall::Open { primary, slots } | LargeCall::OpenAs { primary, slots, .. }) =
        LargeCall::of(command)
    {
        let call = if is_user {
            LargeCall::OpenAs { owner, primary, slots }
        } else {
            LargeCall::Open { primary, slots }
        };
        return Ok(call.to_command());
    }
    decode_whole::<Command>(command, "command").map_err(|_| Refusal::Malformed)?;
    Ok(encode_whole(&Command::OpenSessionAs(owner)))
}

/// The IDs that a command acts on.
#[derive(Default)]
struct Uses {
    session: Option<SessionId>,
    transaction: Option<TransactionId>,
}

impl Uses {
    fn session(session: SessionId) -> Self {
        Self { session: Some(session), ..Self::default() }
    }

    fn transaction(id: TransactionId) -> Self {
        Self { transaction: Some(id), ..Self::default() }
    }

    fn of(request: &Bytes) -> Result<Self, Refusal> {
        let envelope = Envelope::open(request);
        let command = envelope.as_ref().map_or(request, |envelope| &envelope.call);
        if let Some(session) =
            BorrowedWrite::of(command).map(|it| it.session).or_else(|| Call::leading_session(command))
        {
            return Ok(Self::session(session));
        }
        let uses = match Kind::of(command) {
            Kind::Query => Some(Self::default()),
            Kind::Command => decode_whole(command, "command").ok().map(Self::of_command),
            Kind::Call if LargeCall::matches(command) => {
                LargeCall::of(command).map(Self::of_large_call).transpose()?
            }
            Kind::Call => decode_whole(command, "call").ok().map(Self::of_call),
        };
        uses.ok_or(Refusal::Malformed)
    }

    fn of_command(command: Command) -> Self {
        match command {
            Command::Write { session, .. }
            | Command::Resolve { session, .. }
            | Command::CloseSession { session, .. } => Self::session(session),
            // Admission refuses `ExpireSessions` from any client.
            Command::OpenSession | Command::OpenSessionAs(_) | Command::ExpireSessions { .. } => {
                Self::default()
            }
        }
    }

    fn of_call(call: Call) -> Self {
        match call {
            // Receipts need all rights, with which a client could make itself any key.
            Call::Execute { session, .. }
            | Call::ExecuteFor { session, .. }
            | Call::Flush { session, .. }
            | Call::Add { session, .. }
            | Call::Recover { id: TransactionId { session, .. } } => Self::session(session),
            Call::Prepare { id, .. } => Self::transaction(id),
            // A `Finish` affects only the keys that it names, which its client may write anyway.
            Call::Finish { .. } | Call::Subscribe { .. } => Self::default(),
            // Admission refuses these from any client.
            Call::Tick { .. }
            | Call::SetOrigin { .. }
            | Call::Resume { .. }
            | Call::EndSession { .. }
            | Call::TrimHistory
            | Call::ExpireFields(_)
            | Call::Evict(_) => Self::default(),
        }
    }

    fn of_large_call(call: LargeCall) -> Result<Self, Refusal> {
        Ok(match call {
            LargeCall::Open { .. } | LargeCall::OpenAs { .. } => Self::default(),
            LargeCall::Renew { id } | LargeCall::Stage { id, .. } | LargeCall::Abort { id } => {
                Self::transaction(id)
            }
            LargeCall::Decide { session, id, .. } => Self { session: Some(session), transaction: Some(id) },
            // Only leaders make these calls. A slice would apply the parts of any commit.
            LargeCall::Report { .. }
            | LargeCall::Slice { .. }
            | LargeCall::HidingSlice { .. }
            | LargeCall::Forget { .. } => {
                return Err(Refusal::Forbidden);
            }
        })
    }
}

/// What other partitions have said about the owners of transactions. It stays true, so it needs no reset.
#[derive(Debug, Default)]
pub(super) struct Owners {
    /// An owner holds for the whole session. Any other answer holds only for one ID, whose other parts are then in the key.
    answers: BTreeMap<(SessionId, Option<(u64, Slot)>), Ownership>,
}

impl Owners {
    /// Checks that a client which is not trusted may use the session and the transaction of a request.
    pub(super) fn check(
        &self,
        cx: &mut Context<'_>,
        proposals: &mut Proposals,
        principal: Principal,
        request: &Bytes,
    ) -> Result<(), Refusal> {
        let Uses { session, transaction } = Uses::of(request)?;
        let store = cx.replica.store().ok_or(Refusal::Malformed)?;
        if let Some(session) = session {
            allow(principal, store.session_owner(session))?;
        }
        let (Some(id), Principal::User(_)) = (transaction, principal) else { return Ok(()) };
        if id.seq == LARGE_SEQ && store.session_owner(id.session) == Some(Ownership::Owner(principal)) {
            // The session that records a large commit's owner must last as long as the commit.
            proposals.note_use(cx.now, id.session);
        }
        let answer = |detail| self.answers.get(&(id.session, detail)).copied();
        let ownership = store
            .transaction_owner(id)
            .or_else(|| answer(None))
            .or_else(|| answer(Some((id.seq, id.primary))));
        if ownership.is_none() {
            // The client's retries repeat the question if it is lost.
            let call = encode_whole(&Query::Owner(id));
            cx.sink.push_back(Out::Call { from: cx.replica.id(), slot: id.primary, call });
        }
        allow(principal, ownership)
    }

    pub(super) fn handle_answer(&mut self, id: TransactionId, ownership: Ownership) {
        if self.answers.len() == ANSWERS_MAX {
            self.answers.clear();
        }
        let detail = (!matches!(ownership, Ownership::Owner(_))).then_some((id.seq, id.primary));
        self.answers.insert((id.session, detail), ownership);
    }
}

fn allow(principal: Principal, ownership: Option<Ownership>) -> Result<(), Refusal> {
    // Applying an entry checks no owner, so a command must not be appended behind the unapplied entry that opens its session.
    let is_allowed = match ownership.ok_or(Refusal::Overloaded)? {
        Ownership::Owner(owner) => owner == principal,
        // A session of stored state may have no owner, and then no user can have opened it.
        Ownership::Unrecorded => matches!(principal, Principal::Shared(_)),
        // Nobody can be harmed, and the client learns in the usual way that its session has expired.
        Ownership::Absent => true,
    };
    if is_allowed { Ok(()) } else { Err(Denial::Session.into()) }
}
