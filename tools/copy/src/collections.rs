//! Reads whole keys of any type and size, in bounded memory.

pub(crate) mod frozen;
pub(crate) mod pages;
pub mod reader;
pub(crate) mod spool;

use bytes::Bytes;
use haystack_client::core::data::{Answer, Request};
use haystack_client::{BlockingClient, ClientError, Connection, Error, ListOptions, Refusal};
use haystack_wire::database::{CLAIMS_PREFIX, Database};
use haystack_wire::internal::claimed_queue;
use haystack_wire::message::data::Query;

use crate::context::Context;
use crate::failure::{Exit, Failure};

/// The remedy for a cluster that refuses collections as malformed.
pub const NEEDS_LEVEL: &str = "collections and databases need feature level 4, and consumer groups level 5. Upgrade \
                                      all nodes, then run `haystackctl upgrade finalize`";

/// Refuses databases 1 to 15 below feature level 4, where a key with their prefix would prevent raising the level.
pub fn check_database(database: Database, context: &Context) -> Result<(), Failure> {
    let Some(slot) = database.slot() else { return Ok(()) };
    match ask(&mut context.open()?, Request::Query(Query::Census { slot })) {
        Err(Error::Refused(Refusal::Malformed)) => Err(Failure::new(Exit::Refused, NEEDS_LEVEL)),
        // A key without the right to read may still write.
        Ok(_) | Err(Error::Refused(Refusal::Forbidden)) => Ok(()),
        Err(error) => Err(context.failure(&error, false)),
    }
}

/// The stored keys of the queues whose popped elements are kept for redelivery. A queue may occur several times.
pub(crate) fn claimed_queues(
    client: &BlockingClient,
) -> impl Iterator<Item = Result<Bytes, ClientError>> + use<> {
    let claims = client.list_with(ListOptions::prefix(CLAIMS_PREFIX).keys_only());
    claims.filter_map(|entry| entry.map(|it| claimed_queue(&it.key).map(Bytes::copy_from_slice)).transpose())
}

/// Sends a request and waits for its answer. Late answers to abandoned requests are skipped.
pub(crate) fn ask(connection: &mut Connection, request: Request) -> Result<Answer, Error> {
    let op = connection.submit_data(request)?;
    loop {
        if let Some(completion) = connection.data_completion(connection.timeout())?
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
