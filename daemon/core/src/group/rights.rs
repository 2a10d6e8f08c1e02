//! The access rights that each request needs.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::keys::Rights;
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::client::{BorrowedChange, BorrowedWrite, Request, RequestBody};
use haystack_wire::message::data::{Action, Call, Kind};
use haystack_wire::message::download::DownloadRequest;
use haystack_wire::message::envelope::{CommitOptions, Envelope};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::forward::ForwardRequest;
use haystack_wire::message::query::Query;

/// Whether a client with these rights may make the request.
pub(crate) fn is_permitted(rights: Rights, request: &Request) -> bool {
    match &request.body {
        RequestBody::Command(bytes) => match Kind::of(bytes) {
            Kind::Command => rights.write && (rights.read || !is_cas(bytes)),
            Kind::Call | Kind::Query if rights == Rights::ALL => true,
            Kind::Call => permits_call(rights, bytes),
            // An executor trusts the user that a payload names.
            Kind::Query if ForwardRequest::matches(bytes) => false,
            Kind::Query if DownloadRequest::matches(bytes) => permits_download(rights, request, bytes),
            Kind::Query => match Query::of(bytes) {
                // A latch on scopes can stop all writers.
                Ok(Query::Reserve(_) | Query::Check(_)) => false,
                // A latch delays other writers, and the first waiter keeps all others from a lock.
                Ok(Query::Fetch(Fetch { latch: Some(_), .. }) | Query::AwaitTurn { .. }) => {
                    rights.read && rights.write
                }
                Ok(Query::Release { .. } | Query::Progress(_)) => rights.write,
                _ => rights.read && (rights.admin || !BackupRequest::needs_admin(bytes)),
            },
        },
        RequestBody::Get { .. } | RequestBody::Scan { .. } => rights.read,
    }
}

/// A wrapped request needs its own rights. Any other download request proves its right by its token.
fn permits_download(rights: Rights, request: &Request, bytes: &Bytes) -> bool {
    match decode_whole(bytes, "download request") {
        Ok(DownloadRequest::Wrapped(RequestBody::Command(inner))) if DownloadRequest::matches(&inner) => {
            false
        }
        Ok(DownloadRequest::Wrapped(body)) => is_permitted(rights, &Request { body, ..*request }),
        Ok(DownloadRequest::Piece { .. } | DownloadRequest::End(_)) => true,
        Err(_) => false,
    }
}

/// A compare-and-swap that fails returns the stored value, whatever it has expected.
fn is_cas(command: &[u8]) -> bool {
    BorrowedWrite::of(command).is_some_and(|write| matches!(write.change, BorrowedChange::Cas { .. }))
}

fn permits_call(rights: Rights, command: &Bytes) -> bool {
    let envelope = Envelope::open(command);
    let (options, call) =
        envelope.as_ref().map_or((CommitOptions::NONE, command), |it| (&it.options, &it.call));
    // An origin trusts the reply in a receipt. Only a gateway checks its user's rights to flush and to list, and records a flush
    // in the audit trail.
    let needs_all = Call::is_execute_for(call) || Call::is_flush(call) || !options.guard.scopes.is_empty();
    !needs_all && rights.write && (rights.read || !reveals_values(call))
}

/// Whether a call returns or compares stored data, and so needs read rights. Tests of a key's existence and version do not
/// count, since every write reports both.
fn reveals_values(call: &Bytes) -> bool {
    match decode_whole(call, "call") {
        Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
            transaction.conditions.iter().any(|condition| condition.test.needs_value())
                || transaction
                    .ops()
                    .any(|op| op.action.is_read() || matches!(op.action, Action::Increment(_)))
        }
        Ok(Call::Prepare { keys, .. }) => keys.iter().any(|wanted| wanted.needs_value),
        Ok(Call::Recover { .. } | Call::Subscribe { .. }) => true,
        Ok(
            Call::Finish { .. }
            | Call::Flush { .. }
            | Call::Add { .. }
            | Call::Tick { .. }
            | Call::SetOrigin { .. }
            | Call::Resume { .. }
            | Call::EndSession { .. }
            | Call::TrimHistory
            | Call::ExpireFields(_)
            | Call::Evict(_),
        )
        | Err(_) => false,
    }
}
