//! The writes that keep a registered key alive.
//!
//! The first attempt replaces whatever the key holds, so that a restarted service takes over at once. Every later one
//! requires the key to be absent, or to have the version that this registration wrote. An old process therefore never
//! renews or deletes its successor's key, even if both have the same value. A renewal changes only the expiry, which
//! keeps the version and which watchers do not see.

use std::time::Duration;

use bytes::Bytes;
use haystack_client::{BlockingClient, ClientError, Condition, Error, Op, Resolution, Ticket, Txn, Version};

pub(super) struct Registration {
    key: Bytes,
    value: Vec<u8>,
    ttl: Duration,
    claim: Claim,
    /// A put of unknown outcome. It is resolved before any other write, since it may have made the key ours, and must
    /// not apply after the deletion.
    unknown: Option<Ticket>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// The first attempt has not ended.
    First,
    Own(Version),
    /// The key has expired, or another client has changed it.
    Lost,
}

impl Registration {
    pub(super) const fn new(key: Bytes, value: Vec<u8>, ttl: Duration) -> Self {
        Self { key, value, ttl, claim: Claim::First, unknown: None }
    }

    /// Renews or creates the key. Returns false if it holds another client's write.
    pub(super) fn refresh(&mut self, client: &BlockingClient) -> Result<bool, ClientError> {
        self.resolve(client)?;
        if self.run_if_own(client, Op::expire(&self.key, self.ttl))? {
            return Ok(true);
        }
        let mut put = Txn::new().then(Op::put_with_ttl(&self.key, &self.value, self.ttl));
        if self.claim != Claim::First {
            put = put.when(Condition::absent(&self.key));
        }
        let outcome = client.txn(put).inspect_err(|error| self.unknown = error.ticket().cloned())?;
        self.claim = if outcome.succeeded { Claim::Own(outcome.at) } else { Claim::Lost };
        Ok(outcome.succeeded)
    }

    /// Ends the first attempt, also if that has failed. By the time the cluster answers, a successor may hold the key.
    pub(super) fn end_takeover(&mut self) {
        if self.claim == Claim::First {
            self.claim = Claim::Lost;
        }
    }

    /// Deletes the key, unless it holds another client's write.
    pub(super) fn withdraw(&mut self, client: &BlockingClient) -> Result<(), ClientError> {
        self.resolve(client)?;
        self.run_if_own(client, Op::delete(&self.key)).map(drop)
    }

    /// Returns whether the key was ours. An unknown outcome needs no resolution: if the operation applies late, it still
    /// affects only our version.
    fn run_if_own(&self, client: &BlockingClient, op: Op) -> Result<bool, ClientError> {
        let Claim::Own(version) = self.claim else { return Ok(false) };
        // Test the value as well, since the version alone could recur after a forced recovery.
        let txn = Txn::new()
            .when(Condition::version(&self.key, version))
            .when(Condition::value(&self.key, &self.value));
        Ok(client.txn(txn.then(op))?.succeeded)
    }

    fn resolve(&mut self, client: &BlockingClient) -> Result<(), ClientError> {
        let Some(ticket) = &self.unknown else { return Ok(()) };
        self.claim = match client.resolve(ticket) {
            Ok(Resolution::Applied(outcome)) if outcome.succeeded => Claim::Own(outcome.at),
            Ok(Resolution::NeverApplies) => self.claim,
            // The put found the key present, or its outcome is lost. If it did apply, the key expires and is recreated.
            Ok(_) | Err(ClientError::Request(Error::HistoryForked { .. })) => Claim::Lost,
            Err(error) => return Err(error),
        };
        self.unknown = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::sync::{Arc, Mutex};

    use haystack_client::{NodeId, Options};
    use haystack_fake::cluster::Cluster;
    use haystack_fake::{Daemon, Script};
    use haystack_wire::message::client::Reply;
    use haystack_wire::message::{ClientMessage, ServerMessage};

    use super::*;

    struct Store {
        cluster: Cluster,
        drops_replies: bool,
    }

    impl Script for Store {
        fn answer(&mut self, _: NodeId, message: ClientMessage) -> Option<ServerMessage> {
            match message {
                ClientMessage::Request(request) => {
                    let reply = Reply { id: request.id, hint: None, outcome: self.cluster.perform(&request) };
                    (!self.drops_replies).then_some(ServerMessage::Reply(reply))
                }
                ClientMessage::MapRequest { id, .. } => {
                    Some(ServerMessage::Map { id, map: self.cluster.map.clone() })
                }
                _ => None,
            }
        }
    }

    #[test]
    fn a_put_whose_reply_was_lost_is_deleted_but_never_repeated_over_a_successor() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let node = NodeId([1; 16]);
        let cluster = Cluster::new(1, 1, &[(node, socket.local_addr().unwrap())]);
        let store = Arc::new(Mutex::new(Store { cluster, drops_replies: false }));
        let daemon = Daemon::start(socket, haystack_fake::config(node), store);
        let options = Options::new([daemon.addr.to_string()]).timeout(Duration::from_secs(600));
        let client = BlockingClient::connect(options).unwrap();
        client.put("web", "predecessor").unwrap();
        let unconfirmed = || {
            let mut registration = Registration::new("web".into(), "same".into(), Duration::from_secs(9));
            daemon.script(|store| store.drops_replies = true);
            // On a busy host, the put may time out before it is sent.
            while registration.unknown.is_none() {
                registration.refresh(&client.with_timeout(Duration::from_millis(50))).unwrap_err();
            }
            daemon.script(|store| store.drops_replies = false);
            assert_eq!(client.get("web").unwrap().unwrap().value, "same");
            registration
        };

        unconfirmed().withdraw(&client).unwrap();
        assert_eq!(client.get("web"), Ok(None));

        let mut registration = unconfirmed();
        let successor = client.put("web", "same").unwrap();
        assert_eq!(registration.refresh(&client), Ok(false));
        registration.withdraw(&client).unwrap();
        assert_eq!(client.get("web").unwrap().unwrap().version, successor);

        // This one could not reach the cluster when it started.
        let mut late = Registration::new("web".into(), "late".into(), Duration::from_secs(9));
        late.end_takeover();
        assert_eq!(late.refresh(&client), Ok(false));
        assert_eq!(client.get("web").unwrap().unwrap().version, successor);
    }
}
