//! The watches and locks of etcd's gRPC API.
//!
//! Locks use the `Lock` service, which runs the Go client's mutex inside the member. The field numbers are those of
//! etcd's `rpc.proto` and `v3lock.proto`.

use super::{Client, Service, TTL, Watch};
use crate::Fallible;
use crate::client::TIMEOUT;
use crate::etcd::grpc::{Channel, Message, field};
use crate::etcd::{self, Etcd};

impl Service for Etcd {
    fn name(&self) -> String {
        self.to_string()
    }

    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>> {
        Ok(Box::new(EtcdClient { channel: etcd::connect(client, TIMEOUT)?, lease: None }))
    }
}

struct EtcdClient {
    channel: Channel,
    /// Granted for the first lock, and kept for all later ones.
    lease: Option<u64>,
}

impl EtcdClient {
    fn lease(&mut self) -> Fallible<u64> {
        if let Some(lease) = self.lease {
            return Ok(lease);
        }
        let lease = getrandom::u64()? >> 1;
        let request = Message::default().number(1, TTL.as_secs()).number(2, lease);
        self.channel.call("/etcdserverpb.Lease/LeaseGrant", &request)?;
        Ok(*self.lease.insert(lease))
    }
}

impl Client for EtcdClient {
    fn put(&mut self, key: &str) -> Fallible<()> {
        etcd::put(&mut self.channel, key, b"value")
    }

    fn watch(mut self: Box<Self>, prefix: &str) -> Fallible<Watch> {
        const EVENTS: u64 = 11;
        let create = Message::default().bytes(1, prefix).bytes(2, [prefix.as_bytes(), &[0xff]].concat());
        self.channel.start("/etcdserverpb.Watch/Watch", &Message::default().bytes(1, create), false)?;
        // The first response confirms the watch.
        self.channel.receive()?;
        Ok(Box::new(move || {
            Ok(field(&self.channel.receive()?, EVENTS).map(drop).ok_or("etcd has ended a watch")?)
        }))
    }

    fn pass_lock(&mut self, name: &str) -> Fallible<()> {
        let request = Message::default().bytes(1, name).number(2, self.lease()?);
        let response = self.channel.call("/v3lockpb.Lock/Lock", &request)?;
        let key = field(&response, 2).ok_or("etcd's lock has no key")?;
        self.channel.call("/v3lockpb.Lock/Unlock", &Message::default().bytes(1, key)).map(drop)
    }
}
