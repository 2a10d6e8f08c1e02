//! `FUNCTION LOAD`, `DELETE` and `FLUSH`, which replace a registry on condition that it has not changed.

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_commands::functions::{LEASE, Library, Registry, SHARED, decode_functions};
use haystack_commands::protocol::{Limit, OK, Reply, echoed};
use haystack_instrument::mutate;
use haystack_wire::message::data::Verdict;

use super::reads::{decode, items, request};
use crate::connections::config::Port;
use crate::execution::backend::{Backend, Failure};
use crate::execution::task::{Call, Io, Task};

/// A `FUNCTION LOAD` whose source an interpreter is examining.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) name: Bytes,
    pub(crate) source: Bytes,
    pub(crate) replaces: bool,
}

#[derive(Debug)]
pub(crate) enum Change {
    /// As in Redis, a library that exists is reported before any error of the source.
    Load(Load, Result<Library, Reply>),
    Delete(Bytes),
    Flush,
}

impl Load {
    /// Takes the interpreter's reply: an error, or the functions that the library registers.
    pub(crate) fn into_change(self, reply: Reply) -> Change {
        let library = match reply {
            Reply::Encoded(bytes) if !bytes.starts_with(b"-") => decode_functions(bytes)
                .ok_or_else(|| Limit::Internal.abort("its interpreter sent an invalid reply").into())
                .and_then(|functions| Library::new(self.source.clone(), functions)),
            error => Err(error),
        };
        Change::Load(self, library)
    }
}

impl Change {
    /// Returns the reply, and whether the registry has changed.
    ///
    /// A cluster client sends each change to every primary, and expects all to succeed. On its port, it is therefore no
    /// error if the change is in effect already.
    fn apply(&self, registry: &mut Registry, port: Port) -> Result<(Reply, bool), Reply> {
        let may_repeat = port == Port::Cluster;
        match self {
            Self::Load(Load { name, source, replaces: false }, _)
                if registry.library(name).is_some_and(|old| !may_repeat || old.source() != source) =>
            {
                Err(Reply::error(format!("ERR Library '{}' already exists", echoed(name))))
            }
            Self::Load(load, library) => {
                Ok((Reply::Bulk(load.name.clone()), registry.insert(library.clone()?)?))
            }
            Self::Delete(name) if registry.remove(name) => Ok((OK, true)),
            Self::Delete(_) if may_repeat => Ok((OK, false)),
            Self::Delete(_) => Err(Reply::error("ERR Library not found")),
            Self::Flush => Ok((OK, registry.clear())),
        }
    }

    /// The task that changes an owner's registry.
    pub(crate) fn into_task(
        self,
        backend: &Backend,
        owner: String,
        port: Port,
    ) -> Task<Result<Reply, Failure>> {
        let lease = LEASE;
        mutate!(backend, FunctionLeaseIgnored => let lease = Duration::ZERO);
        Task::new(move |io| self.run(io, owner, port, lease))
    }

    /// Returns the reply once no gateway can contradict it.
    async fn run(self, io: Io, owner: String, port: Port, lease: Duration) -> Result<Reply, Failure> {
        let (reply, mut registry, version) = loop {
            let read = request(std::slice::from_ref(&owner), true, false);
            let item = items(io.call(Call::Request(read)).await)?.pop().flatten();
            let version = item.as_ref().map(|item| item.version);
            let (mut registry, is_damaged) = match decode(item.as_ref()) {
                Err(_) if matches!(self, Self::Flush) => (Registry::default(), true),
                registry => (registry?, false),
            };
            let (reply, has_changed) = self.apply(&mut registry, port).unwrap_or_else(|error| (error, false));
            if !has_changed && !is_damaged {
                break (reply, registry, version);
            }
            // A new function of a confined user may hide a shared one, which its gateways would go on calling.
            registry.is_unsettled |= is_damaged || owner != SHARED;
            let transaction = match registry.replacing(&owner, version) {
                Ok(transaction) => transaction,
                Err(error) => return Ok(error),
            };
            match io.call(Call::Request(transaction.into())).await? {
                Answer::Executed { at, verdict: Verdict::Then(_) } => break (reply, registry, Some(at)),
                Answer::Executed { verdict: Verdict::Otherwise(_), .. } | Answer::NeverApplies => {}
                _ => return Err(Failure::unexpected()),
            }
        };
        // The change that has unsettled the registry may be another client's, or one whose reply was lost.
        if std::mem::take(&mut registry.is_unsettled) {
            io.sleep(lease).await;
            // This only spares later changes the wait, so its outcome does not matter.
            if let Ok(transaction) = registry.replacing(&owner, version) {
                drop(io.call(Call::Request(transaction.into())).await);
            }
        }
        Ok(reply)
    }
}
