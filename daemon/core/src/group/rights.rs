//! The access rights that each request needs.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::keys::Rights;
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::client::{Request, RequestBody};
use haystack_wire::message::data::{Call, Kind, Query};
use haystack_wire::message::download::DownloadRequest;
use haystack_wire::message::fetch::KeyRequest;
use haystack_wire::message::forward::ForwardRequest;
use haystack_wire::message::latch::Envelope;
use haystack_wire::message::scope::ScopeRequest;

/// Whether a client with these rights may make the request.
pub(crate) fn is_permitted(rights: Rights, request: &Request) -> bool {
    match &request.body {
        RequestBody::Command(bytes) => match Kind::of(bytes) {
            Kind::Command => rights.write,
            Kind::Call | Kind::Query if rights == Rights::ALL => true,
            // An executor trusts the user that a payload names, and an origin trusts the reply in a receipt.
            Kind::Call if Envelope::has_receipts(bytes) => false,
            // Only a gateway checks its user's rights to flush, and records the flush in the audit trail.
            Kind::Call if Call::is_flush(bytes) => false,
            Kind::Query if ForwardRequest::matches(bytes) => false,
            // A latch on scopes can stop all writers.
            Kind::Query if ScopeRequest::matches(bytes) => false,
            Kind::Query if DownloadRequest::matches(bytes) => permits_download(rights, request, bytes),
            Kind::Call => rights.write && (rights.read || !returns_values(bytes)),
            // The first waiter keeps all others from a lock.
            Kind::Query if Query::is_await_turn(bytes) => rights.read && rights.write,
            Kind::Query if KeyRequest::matches(bytes) => {
                rights.read && rights.write || permits_latch_request(rights, bytes)
            }
            Kind::Query => rights.read && (rights.admin || !BackupRequest::needs_admin(bytes)),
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

/// A latch delays other writers, so taking or releasing one needs the right to write.
fn permits_latch_request(rights: Rights, request: &Bytes) -> bool {
    match decode_whole(request, "latch request") {
        Ok(KeyRequest::Fetch { .. }) | Err(_) => rights.read,
        Ok(KeyRequest::Take { .. }) => rights.read && rights.write,
        Ok(KeyRequest::Release { .. } | KeyRequest::Progress(_)) => rights.write,
    }
}

/// Whether a call returns stored data, and so needs read rights. The result of a condition or of a counter update does
/// not count.
fn returns_values(call: &Bytes) -> bool {
    let envelope = Envelope::open(call);
    match decode_whole(envelope.as_ref().map_or(call, |envelope| &envelope.call), "call") {
        Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
            transaction.ops().any(|op| op.action.is_read())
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
