//! The `KV` service of etcd's gRPC API. The field numbers are those of etcd's `rpc.proto`.

use std::time::Duration;

use haystack_wire::rng::Rng;

use super::{Client, Store};
use crate::client::TIMEOUT;
use crate::etcd::grpc::{Channel, Message, number};
use crate::etcd::{self, Etcd, put_request};
use crate::fill::Records;
use crate::hosts::HOSTS;
use crate::keys::{randomize, record_key};
use crate::process::repeat;
use crate::{Fallible, interrupt};

const TXN: &str = "/etcdserverpb.KV/Txn";
/// The default of `--max-txn-ops`.
const TXN_OPERATIONS_MAX: u64 = 128;
/// A member drops a write that it has forwarded to a dead leader, and reports that only after 7 s. A client that
/// repeats its write this soon gets etcd's shortest pause.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(50);

impl Store for Etcd {
    fn name(&self) -> String {
        self.to_string()
    }

    fn fill(&mut self, records: Records) -> Fallible<()> {
        let mut channel = etcd::connect(self.leader()?.0, TIMEOUT)?;
        let mut rng = Rng::from_u64(0);
        let mut value = vec![0; records.value];
        for first in (0..records.keys).step_by(TXN_OPERATIONS_MAX as usize) {
            let mut txn = Message::default();
            for number in first..records.keys.min(first + TXN_OPERATIONS_MAX) {
                randomize(&mut value, &mut rng);
                txn = then_put(txn, &record_key(number), &value);
            }
            channel.call(TXN, &txn)?;
            interrupt::check()?;
        }
        // Every read of etcd 3.4 copies a buffer that has grown to the largest batch of writes. A restart shrinks it.
        for member in 0..HOSTS.into() {
            self.kill_and_start(member)?;
        }
        self.await_writes()
    }

    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>> {
        Ok(Box::new(EtcdClient { channel: etcd::connect(client, TIMEOUT)?, number: client }))
    }

    fn leader(&self) -> Fallible<(usize, u32)> {
        Self::leader(self)
    }

    fn restart(&mut self, server: usize) -> Fallible<()> {
        self.kill_and_start(server)
    }

    fn await_recovery(&mut self) -> Fallible<()> {
        self.await_writes()
    }
}

/// Adds a put to the operations that a transaction runs if its comparisons hold.
fn then_put(txn: Message, key: &str, value: &[u8]) -> Message {
    txn.bytes(2, Message::default().bytes(2, put_request(key, value)))
}

struct EtcdClient {
    channel: Channel,
    number: usize,
}

impl Client for EtcdClient {
    fn put(&mut self, key: &str, value: &[u8]) -> Fallible<()> {
        etcd::put(&mut self.channel, key, value)
    }

    fn get(&mut self, key: &str) -> Fallible<()> {
        self.channel.call("/etcdserverpb.KV/Range", &Message::default().bytes(1, key)).map(drop)
    }

    fn cas(&mut self, key: &str, expected: &[u8], value: &[u8]) -> Fallible<bool> {
        const TARGET_VALUE: u64 = 3;
        const SUCCEEDED: u64 = 2;
        let is_equal = Message::default().number(2, TARGET_VALUE).bytes(3, key).bytes(7, expected);
        let txn = then_put(Message::default().bytes(1, is_equal), key, value);
        Ok(number(&self.channel.call(TXN, &txn)?, SUCCEEDED) == 1)
    }

    fn put_through_failover(&mut self, key: &str, value: &[u8]) -> Fallible<()> {
        repeat("etcd to elect a leader", Duration::ZERO, || {
            Ok(etcd::put(&mut etcd::connect(self.number, FAILOVER_TIMEOUT)?, key, value).is_ok())
        })
    }
}
