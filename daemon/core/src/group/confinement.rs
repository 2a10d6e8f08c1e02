//! Holds a user's native requests to its grant.
//!
//! The node that has the client's link checks every key that a request names, before it serves or forwards the request. No
//! match here has a wildcard, so a new request does not compile until it is classified.
//!
//! A granted prefix can still match keys outside the grant: in database 0, `{` matches the other databases and the internal
//! keys. The leader [removes](show_only) those from the reply.

use bytes::Bytes;
use haystack_wire::codec::{Decode, decode_whole};
use haystack_wire::database::{Database, reserved_prefix};
use haystack_wire::grant::{Denial, Grant};
use haystack_wire::internal::drafted_key;
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{
    BorrowedWrite, Command, KEY_LIMIT, Outcome, Refusal, Request, RequestBody,
};
use haystack_wire::message::data::{Action, Call, Change, Kind, Op, Pattern, Response};
use haystack_wire::message::download::DownloadRequest;
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::large::{LargeCall, Piece, Step, Target};
use haystack_wire::message::query::Query;

use super::rights::is_permitted;

/// Checks a user's request. Returns the database for [`show_only`], if the reply may list keys outside the grant.
pub(crate) fn confine(grant: &Grant, request: &Request) -> Result<Option<Database>, Refusal> {
    let database = if grant.is_confined() { Check(grant).body(&request.body)? } else { None };
    if is_permitted(grant.rights, request) {
        return Ok(database);
    }
    // In this order, a set of rights comes before every set that includes it.
    let suffices = |more: &u8| is_permitted(Rights::from_bits(grant.rights.bits() | more), request);
    let missing = (1..=Rights::ALL.bits()).find(suffices);
    Err(missing.map_or(Refusal::Malformed, |bits| Denial::Rights(Rights::from_bits(bits)).into()))
}

fn decode<T: Decode>(bytes: &Bytes) -> Result<T, Refusal> {
    decode_whole(bytes, "request").map_err(|_| Refusal::Malformed)
}

fn needs_all_keys<T>() -> Result<T, Refusal> {
    Err(Denial::AllKeys.into())
}

#[derive(Clone, Copy)]
struct Check<'a>(&'a Grant);

impl Check<'_> {
    fn key(self, key: &[u8]) -> Result<(), Refusal> {
        // Whoever may write a key may build its next value in a draft.
        Ok(self.0.check(drafted_key(key).unwrap_or(key)).map(drop)?)
    }

    fn keys<'k>(self, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<(), Refusal> {
        keys.into_iter().try_for_each(|key| self.key(key))
    }

    fn body(self, body: &RequestBody) -> Result<Option<Database>, Refusal> {
        let bytes = match body {
            RequestBody::Get { key, .. } => return self.key(key).map(|()| None),
            RequestBody::Scan { .. } => return needs_all_keys(),
            RequestBody::Command(bytes) => bytes,
        };
        match Kind::of(bytes) {
            Kind::Command => self.command(bytes)?,
            Kind::Call => self.call(Envelope::open(bytes).as_ref().map_or(bytes, |it| &it.call))?,
            Kind::Query if DownloadRequest::matches(bytes) => match decode(bytes)? {
                DownloadRequest::Wrapped(RequestBody::Command(inner)) if DownloadRequest::matches(&inner) => {
                    return Err(Refusal::Malformed);
                }
                DownloadRequest::Wrapped(body) => return self.body(&body),
                // The token is a secret of the client whose request has passed.
                DownloadRequest::Piece { .. } | DownloadRequest::End(_) => {}
            },
            // What is no `Query` belongs to backups, or to the Redis gateway.
            Kind::Query => {
                return Query::of(bytes).map_or_else(|_| needs_all_keys(), |query| self.query(&query));
            }
        }
        Ok(None)
    }

    fn command(self, bytes: &Bytes) -> Result<(), Refusal> {
        if let Some(write) = BorrowedWrite::of(bytes) {
            return self.key(write.change.key());
        }
        match decode(bytes)? {
            Command::Write { write, .. } => self.key(write.key()),
            // The key of a fence only routes it, and a client must be able to settle a write after its grant has shrunk.
            Command::OpenSession
            | Command::OpenSessionAs(_)
            | Command::Resolve { .. }
            | Command::CloseSession { .. } => Ok(()),
            Command::ExpireSessions { .. } => needs_all_keys(),
        }
    }

    fn call(self, bytes: &Bytes) -> Result<(), Refusal> {
        if LargeCall::matches(bytes) {
            return self.large_call(LargeCall::of(bytes).ok_or(Refusal::Malformed)?);
        }
        match decode(bytes)? {
            Call::Execute { transaction, remote, .. } => {
                self.keys(transaction.conditions.iter().map(|condition| &condition.key))?;
                self.keys(remote.iter().map(|remote| &remote.key))?;
                transaction.ops().try_for_each(|op| self.op(op))
            }
            Call::Prepare { keys, .. } => self.keys(keys.iter().map(|wanted| &wanted.key)),
            Call::Finish { updates, unchanged, .. } => {
                self.keys(&unchanged)?;
                updates
                    .iter()
                    .try_for_each(|update| self.key(&update.key).and_then(|()| self.change(&update.change)))
            }
            Call::Add { write, .. } => self.key(&write.key),
            Call::Recover { .. }
            | Call::Subscribe { .. }
            | Call::ExecuteFor { .. }
            | Call::Flush { .. }
            | Call::Tick { .. }
            | Call::SetOrigin { .. }
            | Call::Resume { .. }
            | Call::EndSession { .. }
            | Call::TrimHistory
            | Call::ExpireFields(_)
            | Call::Evict(_) => needs_all_keys(),
        }
    }

    fn op(self, Op { key, action }: &Op) -> Result<(), Refusal> {
        self.key(key)?;
        match action {
            Action::Edit(_) | Action::Patch(_) => self.keys(action.source()),
            Action::Post { .. } => needs_all_keys(),
            Action::Get
            | Action::GetNonEmpty
            | Action::Inspect
            | Action::Put { .. }
            | Action::Delete
            | Action::Emptied(_)
            | Action::Increment(_)
            | Action::Expire(_)
            | Action::Touch(_) => Ok(()),
        }
    }

    fn change(self, change: &Change) -> Result<(), Refusal> {
        self.keys(change.moved_from())
    }

    fn large_call(self, call: LargeCall) -> Result<(), Refusal> {
        match call {
            LargeCall::Stage { parts, .. } => {
                parts.iter().flat_map(|part| &part.pieces).try_for_each(|piece| self.piece(piece))
            }
            // These name no key, and the leader checks that the commit is the user's.
            LargeCall::Open { .. }
            | LargeCall::OpenAs { .. }
            | LargeCall::Renew { .. }
            | LargeCall::Decide { .. }
            | LargeCall::Abort { .. } => Ok(()),
            LargeCall::Report { .. }
            | LargeCall::Slice { .. }
            | LargeCall::HidingSlice { .. }
            | LargeCall::Forget { .. } => needs_all_keys(),
        }
    }

    fn piece(self, Piece { key, step, .. }: &Piece) -> Result<(), Refusal> {
        self.key(key)?;
        match step {
            Step::Change(change) => self.change(change),
            Step::Move(source) => self.key(source),
            Step::Fragment { target: Target::Post(_), .. } => needs_all_keys(),
            Step::Keep
            | Step::Cut(_)
            | Step::Fragment { target: Target::Value(_) | Target::Row { .. }, .. } => Ok(()),
        }
    }

    fn query(self, query: &Query) -> Result<Option<Database>, Refusal> {
        match query {
            Query::Fetch(_)
            | Query::Wait { .. }
            | Query::Release { .. }
            | Query::Progress(_)
            | Query::AwaitRelease { .. }
            | Query::AwaitTurn { .. }
            | Query::IdleTime(_) => self.keys(query.keys())?,
            Query::List(list) => return Ok(Some(self.0.check(&list.prefix)?)),
            Query::Watch(watch) => match &watch.pattern {
                Pattern::Key(key) => self.key(key)?,
                Pattern::Prefix(prefix) => return Ok(Some(self.0.check(prefix)?)),
                Pattern::Feed(_) => return needs_all_keys(),
            },
            Query::Count { .. }
            | Query::Census { .. }
            | Query::Owner(_)
            | Query::Reserve(_)
            | Query::Check(_) => return needs_all_keys(),
        }
        Ok(None)
    }
}

/// Removes the keys that a database does not show from the answer to a listing or a watch of a prefix in it.
#[cold]
pub(crate) fn show_only(database: Database, outcome: &mut Outcome) {
    let Outcome::Response(response) = outcome else { return };
    let is_shown = |key: &Bytes| Database::showing(key) == Some(database);
    // A page that loses its last keys stays valid, since the client continues after the last one that it gets. A page that
    // loses all of them must say where to continue.
    let skipped = match &mut **response {
        Response::Page { entries, more, .. } => {
            let last = entries.extract_if(.., |it| !is_shown(&it.key)).last();
            last.filter(|_| *more && entries.is_empty()).map(|it| it.key)
        }
        Response::TypedPage { entries, more, .. } => {
            let last = entries.extract_if(.., |it| !is_shown(&it.listed.key)).last();
            last.filter(|_| *more && entries.is_empty()).map(|it| it.listed.key)
        }
        Response::Skipped(key) => Some(key.clone()).filter(|key| !is_shown(key)),
        Response::Changes { events, .. } => {
            events.retain(|event| is_shown(&event.key));
            None
        }
        Response::TypedChanges { events, types, .. } => {
            let mut kept = events.iter().map(|event| is_shown(&event.key));
            types.retain(|_| kept.next() == Some(true));
            events.retain(|event| is_shown(&event.key));
            None
        }
        _ => None,
    };
    if let Some(key) = skipped {
        **response = Response::Skipped(end_of_hidden(database, &key));
    }
}

/// A key that reveals nothing about a hidden key, and is not below it. No shown key lies between the two.
fn end_of_hidden(database: Database, key: &[u8]) -> Bytes {
    let start = database.prefix().len();
    let reserved = reserved_prefix(&key[start..]).expect("a listing in a database hides only reserved names");
    let mut end = key[..start + reserved.len()].to_vec();
    end.push(u8::MAX);
    if *end < *key {
        end.resize(KEY_LIMIT, u8::MAX);
    }
    end.into()
}
