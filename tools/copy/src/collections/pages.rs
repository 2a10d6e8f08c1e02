//! Reads the keys of one partition that have a prefix, page by page.

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{Connection, Error};
use haystack_wire::message::data::{Query, Response, TypedEntry};

use super::ask;

/// Reads the page that follows the key `after`, and tells whether more may follow. `query` builds the listing that starts
/// after a key. `after` moves past any expired keys, and past the page.
pub(crate) fn next_page(
    connection: &mut Connection,
    after: &mut Option<Bytes>,
    query: impl Fn(Option<Bytes>) -> Query,
) -> Result<(Vec<TypedEntry>, bool), Error> {
    let (entries, more) = loop {
        match ask(connection, Request::Query(query(after.clone())))? {
            Answer::Response(Response::Skipped(key)) => *after = Some(key),
            Answer::Response(Response::TypedPage { entries, more, .. }) => break (entries, more),
            Answer::Response(Response::Page { entries, more, .. }) => {
                break (entries.into_iter().map(TypedEntry::from).collect(), more);
            }
            other => return Err(Error::Protocol(format!("{other:?}"))),
        }
    };
    if let Some(last) = entries.last() {
        *after = Some(last.listed.key.clone());
    }
    Ok((entries, more))
}
