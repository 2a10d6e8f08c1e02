//! Three members of etcd with its default settings, and its gRPC API.
//!
//! Each client uses the member of its own zone. Locks use the `Lock` service, which runs the Go client's mutex inside
//! the member. The field numbers are those of etcd's `rpc.proto` and `v3lock.proto`.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use tempfile::TempDir;

use super::grpc::{Channel, Message, field};
use super::{Client, Service, TTL, Watch};
use crate::Fallible;
use crate::hosts::{HOSTS, Hosts};
use crate::process::{Process, run, temp_dir_in, wait};
use crate::system::Setup;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The order of the fields ends the processes before their directory is removed.
pub(super) struct Etcd {
    version: String,
    members: Vec<Process>,
    dir: TempDir,
}

impl Etcd {
    /// Returns once every member has served a write.
    pub(super) fn start(setup: &Setup) -> Fallible<Self> {
        let told = run(&["etcd", "--version"], "", "install etcd 3")?;
        let version = told.split_whitespace().nth(2).unwrap_or_default().to_owned();
        let mut etcd = Self { version, members: Vec::new(), dir: temp_dir_in(&setup.dir)? };
        let peer = |member| format!("http://{}", Hosts::Zones.addr(member, PEER_PORT));
        let cluster =
            Vec::from_iter((0..HOSTS).map(|member| format!("m{member}={}", peer(member)))).join(",");
        for member in 0..HOSTS {
            let peer = peer(member);
            let client = format!("http://{}", address());
            let flags = format!(
                "etcd --name m{member} --data-dir m{member} --initial-cluster {cluster} --listen-peer-urls {peer} \
                 --initial-advertise-peer-urls {peer} --listen-client-urls {client} --advertise-client-urls {client}"
            );
            let mut command = Hosts::Zones.command(member, Path::new("env"));
            command.args(&setup.wrapper).args(flags.split(' ')).current_dir(etcd.dir.path());
            command.stderr(File::options().create(true).append(true).open(etcd.dir.path().join("log"))?);
            etcd.members.push(Process(command.spawn()?));
        }
        wait("etcd to start", || {
            etcd.check()?;
            Ok((0..HOSTS.into())
                .all(|client| etcd.connect(client).and_then(|mut it| it.put("ready")).is_ok()))
        })?;
        Ok(etcd)
    }

    fn check(&mut self) -> Fallible<()> {
        if self.members.iter_mut().any(|member| !matches!(member.0.try_wait(), Ok(None))) {
            let log = std::fs::read_to_string(self.dir.path().join("log"))?;
            return Err(format!("etcd has exited:\n{log}").into());
        }
        Ok(())
    }
}

/// Each zone has a loopback interface of its own.
fn address() -> SocketAddr {
    Hosts::Loopback.addr(0, CLIENT_PORT)
}

impl Service for Etcd {
    fn name(&self) -> String {
        format!("etcd {}", self.version)
    }

    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>> {
        Hosts::Zones.enter((client % usize::from(HOSTS)) as u16)?;
        Ok(Box::new(EtcdClient { channel: Channel::open(address())?, lease: None }))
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
        let request = Message::default().bytes(1, key).bytes(2, "value");
        self.channel.call("/etcdserverpb.KV/Put", &request).map(drop)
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
