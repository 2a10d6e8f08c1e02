//! Serves cluster clients that may not know all primaries (docs/reference/redis.md#cluster-clients).

use bytes::Bytes;
use haystack_wire::message::directory::Partition;
use haystack_wire::slot::slot_of;

use super::connection::Connection;
use super::library::Library;
use super::shared::Shared;
use crate::commands::table::{Alone, Command, Kind, Local};
use crate::protocol::reply::Reply;
use crate::protocol::words::lowercase;

impl Connection {
    /// Returns an error in place of a command's reply, if that makes the client learn of a primary and resend the command.
    pub(super) fn check_topology(
        &mut self,
        shared: &Shared,
        command: &Command,
        words: &[Bytes],
    ) -> Result<(), Reply> {
        let generation = || shared.pool.primaries.read().generation;
        match command.kind {
            Kind::Data(_) | Kind::Eval { .. } => {
                command.keys(words).next().and_then(|key| self.redirect(shared, key)).map_or(Ok(()), Err)
            }
            Kind::Local(Local::Cluster)
                if matches!(&*lowercase(&words[1]), b"slots" | b"shards" | b"nodes") =>
            {
                self.knowledge.generation = shared.generation;
                shared.pool.primaries.write().handle_fetch(self.addresses.1.ip(), shared.generation);
                Ok(())
            }
            Kind::Alone(Alone::Scan) if words[1] != "0" => Ok(()),
            // After this error, redis-py fetches the topology and sends the command to the new primaries too.
            Kind::Alone(Alone::DbSize | Alone::Flush | Alone::Keys | Alone::Scan)
                if self.session.library() == Library::RedisPy
                    && self.knowledge.generation < generation()
                    && self.may_redirect() =>
            {
                self.knowledge.generation = generation();
                Err(Reply::error(
                    "CLUSTERDOWN a primary has joined; fetch CLUSTER SLOTS and repeat the command",
                ))
            }
            _ => Ok(()),
        }
    }

    /// Several libraries pass a redirect within a pipeline or a transaction on to the application.
    fn may_redirect(&self) -> bool {
        self.is_lone_command() && !self.session.is_in_transaction() && !self.session.is_watching()
    }

    /// The `MOVED` error for a key whose primary the client does not seem to know.
    fn redirect(&mut self, shared: &Shared, key: &[u8]) -> Option<Reply> {
        let (primaries, mut known) = (shared.pool.primaries.read(), self.knowledge.generation);
        // An unnamed client on a new connection may be `redis-cli`, which follows no redirect by default.
        if self.session.library() != Library::Unnamed {
            known = known.min(primaries.first_fetch(self.addresses.1.ip()));
        }
        let topology = shared.topology().filter(|_| known < primaries.generation)?;
        let slot = slot_of(key);
        let owner = topology.owner(topology.map.partition_of(slot)?)?;
        if topology.peers.first() == Some(owner) || !primaries.has_appeared_since(owner, known) {
            return None;
        }
        if self.may_redirect() {
            self.knowledge.try_redirect(shared.now, primaries.generation, slot);
        }
        (self.knowledge.redirected_slot(shared.now) == Some(slot))
            .then(|| Reply::error(format!("MOVED {slot} {}:{}", owner.addr.ip(), owner.addr.port())))
    }

    /// Whether the client may leave out the partition's primary when it sends a command to all primaries. go-redis
    /// fetches the topology before it does so, and [`Self::check_topology`] makes redis-py fetch it.
    pub(super) fn may_overlook(&self, shared: &Shared, partition: &Partition) -> bool {
        let owner = shared.topology().and_then(|topology| topology.owner(partition).copied());
        !matches!(self.session.library(), Library::GoRedis | Library::RedisPy)
            && owner.is_some_and(|owner| {
                shared.pool.primaries.read().has_appeared_since(&owner, self.knowledge.generation)
            })
    }
}
