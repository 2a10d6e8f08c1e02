//! The messages between the gateways of a pool (docs/internals/redis.md#threads).

use haystack_wire::Instant;

use super::Gateway;
use super::lanes::BulkMessage;
use crate::connections::connection::Connection;
use crate::execution::backend::ConnectionId;
use crate::execution::executor::Delegation;

/// A message that the driver must pass to [`Gateway::handle_handover`]. Those to one gateway must stay in order.
#[derive(Debug)]
pub struct Handover {
    /// The recipient's index in the pool.
    pub gateway: usize,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Bulk(BulkMessage),
    Unit(Delegation),
    Connection(Box<Connection>),
    /// The recipient only has to run.
    Wake,
}

impl Handover {
    /// The connection that moves with this message. From now on, the driver must serve it with the recipient.
    pub fn connection(&self) -> Option<ConnectionId> {
        if let Content::Connection(connection) = &self.content { Some(connection.id) } else { None }
    }
}

impl Gateway {
    /// The next message to another gateway of the pool. Ask after each [`run`](Self::run).
    #[inline]
    pub fn poll_handover(&mut self) -> Option<Handover> {
        if let Some((gateway, delegation)) = self.shared.executor.delegations.pop_front() {
            return Some(Handover { gateway, content: Content::Unit(delegation) });
        }
        if let Some(transfer) = self.shared.executor.escalations.outbox.pop_front() {
            let (gateway, message) = self.address(transfer)?;
            return Some(Handover { gateway, content: Content::Bulk(message) });
        }
        if let Some((id, gateway)) = self.shared.departures.pop_front() {
            return Some(Handover { gateway, content: Content::Connection(self.depart(id, gateway)?) });
        }
        let gateway = self.shared.resends.progress.lagging.pop_first()?;
        Some(Handover { gateway, content: Content::Wake })
    }

    /// Takes a connection out of this gateway. One that has closed meanwhile ends here.
    #[cold]
    fn depart(&mut self, id: ConnectionId, gateway: usize) -> Option<Box<Connection>> {
        if !self.connections.get(&id)?.life.is_serving() {
            self.update(id, Connection::arrive);
            return None;
        }
        let mut connection = self.connections.swap_remove(&id)?;
        self.logged_out.remove(&id);
        connection.publish_write(&self.shared, gateway);
        connection.discharge(&mut self.shared.stats.own);
        self.shared.stats.own.connections = self.connections.len() as u64;
        self.publish_stats();
        Some(connection)
    }

    /// Takes a message from another gateway of the pool.
    pub fn handle_handover(&mut self, now: Instant, handover: Handover) {
        self.shared.backend.now = now;
        match handover.content {
            Content::Bulk(message) => self.handle_bulk_message(message),
            Content::Unit(delegation) => {
                self.shared.executor.handle_delegation(&mut self.shared.backend, delegation)
            }
            Content::Connection(connection) => {
                let id = connection.id;
                self.set_time(now);
                self.connections.insert(id, connection);
                self.shared.stats.own.connections = self.connections.len() as u64;
                self.update(id, Connection::arrive);
            }
            Content::Wake => {}
        }
    }
}
