//! Sends a request to several daemons concurrently, each over its own connection.

use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use haystack_client::{AdminReply, AdminRequest, AdminTarget, Connection, Error, Wait};

use crate::clock::Limit;
use crate::context::Context;

type Request = fn(&mut Connection, AdminTarget) -> Result<AdminReply, Error>;
/// The index of an address, and its reply.
type Reply = (usize, Result<AdminReply, Error>);

/// Asks each address for its status.
pub(crate) fn status_of_each(context: &Context, addresses: &[String], limit: Duration) -> Receiver<Reply> {
    ask_each(context, addresses, |connection, target| connection.admin(target, AdminRequest::Status), limit)
}

/// Sends a request to each address. Yields exactly one [`Reply`] per address, in order of arrival.
pub(crate) fn ask_each(
    context: &Context,
    addresses: &[String],
    request: Request,
    limit: Duration,
) -> Receiver<Reply> {
    let (sender, receiver) = channel();
    for (place, address) in addresses.iter().enumerate() {
        let options = context.options(std::slice::from_ref(address)).timeout(limit);
        let sender = sender.clone();
        // The threads are detached: each ends at its timeout, or with the process.
        thread::spawn(move || drop(sender.send((place, ask(options, request, limit)))));
    }
    receiver
}

/// Sends a request to the configured daemon only, never to another node from its map.
fn ask(options: haystack_client::Options, request: Request, limit: Duration) -> Result<AdminReply, Error> {
    let limit = Limit::of(limit);
    let mut connection = Connection::connect(options)?;
    let first = connection.connected().into_iter().next();
    let (node, _) = first.ok_or(Error::Unreachable(Wait::Connection))?;
    connection.set_timeout(limit.left());
    request(&mut connection, AdminTarget::Node(node))
}
