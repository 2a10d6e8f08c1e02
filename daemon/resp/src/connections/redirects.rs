//! Serves cluster clients that may not know all primaries (docs/reference/redis.md#cluster-clients).

use bytes::Bytes;
use haystack_wire::message::directory::Partition;
use haystack_wire::slot::slot_of;

use super::discovery::Knowledge;
use super::library::Refresh;
use super::session::Session;
use super::shared::Shared;
use crate::commands::table::{Alone, Command, Kind, Local};
use crate::protocol::reply::Reply;
use crate::protocol::words::lowercase;

impl Knowledge {
    /// Returns an error in place of a command's reply, if that makes the client learn of a primary and resend the command.
    pub(super) fn check(
        &mut self,
        shared: &Shared,
        session: &Session,
        may_redirect: bool,
        command: &Command,
        words: &[Bytes],
    ) -> Result<(), Reply> {
        let generation = || shared.pool.primaries.read().generation;
        match command.kind {
            Kind::Data(_) | Kind::Eval { .. } => command
                .keys(words)
                .next()
                .and_then(|key| self.redirect(shared, session, may_redirect, key))
                .map_or(Ok(()), Err),
            Kind::Local(Local::Cluster)
                if matches!(&*lowercase(&words[1]), b"slots" | b"shards" | b"nodes") =>
            {
                self.generation = shared.generation;
                shared
                    .pool
                    .primaries
                    .write()
                    .handle_fetch(session.client.addresses.1.ip(), shared.generation);
                Ok(())
            }
            Kind::Alone(Alone::Scan) if words[1] != "0" => Ok(()),
            // After this error, the library fetches the topology and sends the command to the new primaries too.
            Kind::Alone(Alone::DbSize | Alone::Flush | Alone::Keys | Alone::Scan)
                if session.library.refresh == Refresh::AfterClusterDown
                    && self.generation < generation()
                    && may_redirect =>
            {
                self.generation = generation();
                Err(Reply::error(
                    "CLUSTERDOWN a primary has joined; fetch CLUSTER SLOTS and repeat the command",
                ))
            }
            _ => Ok(()),
        }
    }

    /// The `MOVED` error for a key whose primary the client does not seem to know.
    fn redirect(
        &mut self,
        shared: &Shared,
        session: &Session,
        may_redirect: bool,
        key: &[u8],
    ) -> Option<Reply> {
        let primaries = shared.pool.primaries.read();
        let mut known = self.generation;
        // An unnamed client on a new connection may be `redis-cli`, which follows no redirect by default.
        if !session.library.is_unnamed {
            known = known.min(primaries.first_fetch(session.client.addresses.1.ip()));
        }
        let topology = shared.topology().filter(|_| known < primaries.generation)?;
        let slot = slot_of(key);
        let owner = topology.owner(topology.map.partition_of(slot)?)?;
        if topology.peers.first() == Some(owner) || !primaries.has_appeared_since(owner, known) {
            return None;
        }
        if may_redirect {
            self.try_redirect(shared.now, primaries.generation, slot);
        }
        (self.redirected_slot(shared.now) == Some(slot))
            .then(|| Reply::error(format!("MOVED {slot} {}:{}", owner.addr.ip(), owner.addr.port())))
    }

    /// Whether the client may leave out the partition's primary when it sends a command to all primaries.
    pub(super) fn may_overlook(&self, shared: &Shared, session: &Session, partition: &Partition) -> bool {
        let owner = shared.topology().and_then(|topology| topology.owner(partition).copied());
        session.library.refresh == Refresh::AfterRedirect
            && owner
                .is_some_and(|owner| shared.pool.primaries.read().has_appeared_since(&owner, self.generation))
    }
}
