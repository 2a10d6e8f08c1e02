//! Hosts on a switch: network namespaces with one interface each, joined by a bridge. A host's outgoing traffic is
//! shaped at its interface, and its incoming traffic at its switch port.

use std::net::Ipv4Addr;
use std::process::Command;

use haystack_launcher::{feed, text};

/// The host of the clients: the namespace that this process is in.
pub(crate) const CLIENTS: &str = "clients";
/// The switch's namespace.
const SWITCH: &str = "switch";
/// The initial MTU of every interface, in bytes.
const MTU: u32 = 1500;

/// An `ip` or `tc` command, and the namespace in which to run it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    tool: &'static str,
    namespace: String,
    line: String,
}

impl Change {
    fn new(tool: &'static str, namespace: &str, line: String) -> Self {
        Self { tool, namespace: namespace.to_owned(), line }
    }
}

/// A set of hosts, initially fully connected.
#[derive(Debug)]
pub(crate) struct Network {
    /// Host names. The clients' host is last.
    hosts: Vec<String>,
    /// Changes that have not been applied yet.
    changes: Vec<Change>,
    /// The changes that undo the active faults.
    undos: Vec<Change>,
}

impl Network {
    /// Creates hosts `n1`, `n2`, ..., and attaches this process's namespace as the clients' host.
    ///
    /// # Panics
    /// If the kernel refuses.
    pub(crate) fn new(count: usize) -> Self {
        let hosts: Vec<String> =
            (1..=count).map(|number| format!("n{number}")).chain([CLIENTS.to_owned()]).collect();
        run("ip", &["netns", "attach", CLIENTS, &std::process::id().to_string()], "");
        let others = hosts.iter().filter(|host| *host != CLIENTS).map(String::as_str);
        run("ip", &["-batch", "-"], &lines(others.chain([SWITCH]).map(|name| format!("netns add {name}"))));
        let mut switch =
            "link add bridge type bridge stp_state 0 mcast_snooping 0\nlink set bridge up\n".to_owned();
        for (at, host) in hosts.iter().enumerate() {
            let mac = mac(at);
            switch += &format!("link add {host} type veth peer name eth0 address {mac} netns {host}\n");
            switch += &format!("link set {host} master bridge up\n");
        }
        batch("ip", SWITCH, &switch);
        for (at, host) in hosts.iter().enumerate() {
            // Static ARP entries keep a one-way cut from also breaking the other direction.
            let others = (0..hosts.len()).filter(|other| *other != at).map(|other| {
                format!("neigh add {} lladdr {} nud permanent dev eth0", address(other), mac(other))
            });
            let own = [
                "link set lo up".to_owned(),
                format!("address add {}/16 dev eth0", address(at)),
                "link set eth0 up".to_owned(),
            ];
            batch("ip", host, &lines(own.into_iter().chain(others)));
        }
        let ports = hosts.iter().map(|host| format!("qdisc add dev {host} clsact"));
        batch("tc", SWITCH, &lines(ports));
        Self { hosts, changes: Vec::new(), undos: Vec::new() }
    }

    fn place(&self, host: &str) -> usize {
        self.hosts.iter().position(|other| other == host).unwrap_or_else(|| panic!("there is no host {host}"))
    }

    /// A host's address.
    pub(crate) fn address(&self, host: &str) -> Ipv4Addr {
        address(self.place(host))
    }

    /// Disables GSO on the daemons' hosts, so that netem drops single TCP packets instead of whole batches.
    pub(crate) fn send_single_packets(&self) {
        for host in self.hosts.iter().filter(|host| *host != CLIENTS) {
            batch("ip", host, "link set eth0 gso_max_segs 1\n");
        }
    }

    /// Applies netem options to a host's outgoing traffic.
    pub(crate) fn shape_sent(&mut self, host: &str, netem: &str) {
        self.shape(host, "eth0", netem);
        self.apply();
    }

    /// Applies netem options to a host's incoming traffic.
    pub(crate) fn shape_received(&mut self, host: &str, netem: &str) {
        self.shape(SWITCH, host, netem);
        self.apply();
    }

    /// Shapes the outgoing traffic of every host, the clients' too, so that each packet passes netem once.
    pub(crate) fn shape_all_sent(&mut self, netem: &str) {
        for host in self.hosts.clone() {
            self.shape(&host, "eth0", netem);
        }
        self.apply();
    }

    /// Shapes both directions of every host, the clients' too.
    pub(crate) fn shape_all(&mut self, netem: &str) {
        for host in self.hosts.clone() {
            self.shape(&host, "eth0", netem);
            self.shape(SWITCH, &host, netem);
        }
        self.apply();
    }

    fn shape(&mut self, namespace: &str, device: &str, netem: &str) {
        let change = |line| Change::new("tc", namespace, line);
        let shape = change(format!("qdisc add dev {device} root netem limit 10000 {netem}"));
        self.inject(shape, change(format!("qdisc del dev {device} root")));
    }

    /// Inverts one byte in `percent` % of each host's outgoing datagrams, and recomputes the UDP checksum.
    pub(crate) fn corrupt_all(&mut self, percent: u32) {
        for host in self.hosts.clone() {
            let change = |line: &str| Change::new("tc", &host, line.to_owned());
            self.inject(change("qdisc add dev eth0 clsact"), change("qdisc del dev eth0 clsact"));
            // Corrupt byte 46 of the IP packet: the first byte after the IP, UDP and link protocol headers.
            let chance = 100 / percent;
            let filter = format!(
                "filter add dev eth0 egress protocol ip u32 match ip protocol 17 0xff \
                 action pass random netrand pipe {chance} \
                 action pedit munge offset 46 u8 invert pipe action csum udp"
            );
            self.changes.push(change(&filter));
        }
        self.apply();
    }

    /// Makes the switch silently drop packets longer than `bytes`.
    pub(crate) fn limit_packets(&mut self, bytes: u32) {
        self.hosts.clone().iter().for_each(|host| self.limit_packets_of(host, bytes));
    }

    /// Like [`Self::limit_packets`], for the packets to and from one host.
    pub(crate) fn limit_packets_of(&mut self, host: &str, bytes: u32) {
        let mtu = |bytes| Change::new("ip", SWITCH, format!("link set {host} mtu {bytes}"));
        self.inject(mtu(bytes), mtu(MTU));
        self.apply();
    }

    /// Takes a host's link down, so that the host loses its carrier.
    pub(crate) fn unplug(&mut self, host: &str) {
        let link = |state| Change::new("ip", SWITCH, format!("link set {host} {state}"));
        self.inject(link("down"), link("up"));
        self.apply();
    }

    /// Replaces a host's IP address.
    pub(crate) fn move_address(&mut self, host: &str) {
        let place = self.place(host);
        let old = address(place);
        let new = Ipv4Addr::new(10, 77, 1, place as u8 + 1);
        for other in self.hosts.iter().filter(|other| *other != host) {
            batch("ip", other, &format!("neigh add {new} lladdr {} nud permanent dev eth0\n", mac(place)));
        }
        // Delete first: deleting a subnet's primary address also removes its secondary addresses.
        let own = format!("address del {old}/16 dev eth0\naddress add {new}/16 dev eth0\n");
        batch("ip", host, &own);
    }

    /// Adds the address that a host had before it moved.
    pub(crate) fn restore_address(&self, host: &str) {
        batch("ip", host, &format!("address add {}/16 dev eth0\n", self.address(host)));
    }

    /// Cuts one direction between two hosts.
    pub(crate) fn cut(&mut self, from: &str, to: &str) {
        self.cut_later(from, to);
        self.apply();
    }

    fn cut_later(&mut self, from: &str, to: &str) {
        let pref = self.place(to) + 1;
        let filter = |verb: &str, what: &str| {
            let line = format!("filter {verb} dev {from} ingress protocol ip pref {pref} {what}");
            Change::new("tc", SWITCH, line)
        };
        let drop = format!("flower dst_ip {} action drop", self.address(to));
        self.inject(filter("add", &drop), filter("del", ""));
    }

    /// Cuts both directions between each pair of daemons for which `keep` is false. Clients still reach every daemon.
    pub(crate) fn cut_all_but(&mut self, keep: impl Fn(&str, &str) -> bool) {
        let hosts: Vec<String> = self.hosts.iter().filter(|host| *host != CLIENTS).cloned().collect();
        for from in &hosts {
            for to in hosts.iter().filter(|to| *to != from && !keep(from, to) && !keep(to, from)) {
                self.cut_later(from, to);
            }
        }
        self.apply();
    }

    /// Queues a fault and records how to undo it. An active fault of the same kind is undone first.
    fn inject(&mut self, change: Change, undo: Change) {
        if let Some(at) = self.undos.iter().position(|other| *other == undo) {
            self.changes.push(self.undos.remove(at));
        }
        self.changes.push(change);
        self.undos.push(undo);
    }

    /// Undoes all faults in reverse order.
    pub(crate) fn heal(&mut self) {
        self.changes.extend(std::mem::take(&mut self.undos).into_iter().rev());
        self.apply();
    }

    /// Applies the queued changes in one batch per tool and namespace, because a process per change is slow on a busy
    /// host.
    fn apply(&mut self) {
        while let Some(Change { tool, namespace, .. }) = self.changes.first().cloned() {
            let (now, later): (Vec<Change>, Vec<Change>) = std::mem::take(&mut self.changes)
                .into_iter()
                .partition(|change| change.tool == tool && change.namespace == namespace);
            self.changes = later;
            batch(tool, &namespace, &lines(now.into_iter().map(|change| change.line)));
        }
    }
}

fn address(place: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, place as u8 + 1)
}

fn mac(place: usize) -> String {
    format!("02:00:00:00:00:{:02x}", place + 1)
}

fn lines(lines: impl Iterator<Item = String>) -> String {
    lines.map(|line| line + "\n").collect()
}

/// Runs lines of `ip` or `tc` in a namespace.
pub(crate) fn batch(tool: &str, namespace: &str, lines: &str) {
    run(tool, &["-n", namespace, "-batch", "-"], lines);
}

pub(crate) fn run(tool: &str, args: &[&str], input: &str) {
    let output = feed(Command::new(tool).args(args), input.as_bytes());
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success(), "{tool} {}: {said}\nof\n{input}", args.join(" "));
}
