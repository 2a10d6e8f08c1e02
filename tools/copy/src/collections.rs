//! Reads whole keys of any type and size, in bounded memory.

pub(crate) mod frozen;
pub mod reader;
pub(crate) mod spool;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{BlockingClient, ClientError, Connection, Error, ListOptions};
use haystack_wire::database::UNACKED_PREFIX;
use haystack_wire::internal::unacked_queue;

/// The stored keys of the queues whose popped elements are kept for redelivery. A queue may occur several times.
pub(crate) fn unacked_queues(
    client: &BlockingClient,
) -> impl Iterator<Item = Result<Bytes, ClientError>> + use<> {
    let unacked = client.list_with(ListOptions::prefix(UNACKED_PREFIX).keys_only());
    unacked.filter_map(|entry| entry.map(|it| unacked_queue(&it.key).map(Bytes::copy_from_slice)).transpose())
}

/// Sends a request and waits for its answer. Late answers to abandoned requests are skipped.
pub(crate) fn ask(connection: &mut Connection, request: Request) -> Result<Answer, Error> {
    let op = connection.submit_request(request)?;
    loop {
        if let Some(completion) = connection.completion(connection.timeout())?
            && completion.op == op
        {
            return completion.outcome;
        }
    }
}

pub(crate) fn random() -> Result<u64, Error> {
    getrandom::u64().map_err(|error| local_error("cannot get random bytes", &error))
}

/// An error of this host rather than of the cluster. Its kind gives it the exit status of failed input or output.
fn local_error(doing: &'static str, reason: &impl ToString) -> Error {
    Error::Io { doing, kind: std::io::ErrorKind::InvalidInput, reason: reason.to_string() }
}
