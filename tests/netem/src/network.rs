//! Hosts on a switch: network namespaces with one interface each, on a bridge in a namespace of its own. What a host
//! sends is shaped at its interface, what it receives at its port of the switch.

use std::net::Ipv4Addr;
use std::process::Command;

use haystack_e2e::{feed, text};

/// The host of the clients: the namespace that this process is in.
pub(crate) const CLIENTS: &str = "clients";
/// The switch's namespace.
const SWITCH: &str = "switch";
/// The longest packet that an interface takes at first, in bytes.
const MTU: u32 = 1500;

/// A line for `ip` or `tc` that changes something in a namespace.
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

/// The hosts, all of which reach each other at first.
#[derive(Debug)]
pub(crate) struct Network {
    /// Names by place. The clients' is the last one.
    hosts: Vec<String>,
    /// What is to be changed next.
    changes: Vec<Change>,
    /// What makes everything good again.
    cures: Vec<Change>,
}

impl Network {
    /// Makes hosts `n1`, `n2`, ..., and joins the namespace of this process to them as that of the clients.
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
            // Neighbours are known for good: a cut of one way must not cut the other by silencing ARP.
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
        Self { hosts, changes: Vec::new(), cures: Vec::new() }
    }

    fn place(&self, host: &str) -> usize {
        self.hosts.iter().position(|other| other == host).unwrap_or_else(|| panic!("there is no host {host}"))
    }

    /// A host's address.
    pub(crate) fn address(&self, host: &str) -> Ipv4Addr {
        address(self.place(host))
    }

    /// Has the daemons' hosts hand packets to the line one by one, as netem wants to lose them: TCP would give it dozens
    /// in one piece.
    pub(crate) fn send_single_packets(&self) {
        for host in self.hosts.iter().filter(|host| *host != CLIENTS) {
            batch("ip", host, "link set eth0 gso_max_segs 1\n");
        }
    }

    /// Shapes what a host sends, by options of `netem`.
    pub(crate) fn shape_sent(&mut self, host: &str, netem: &str) {
        self.shape(host, "eth0", netem);
        self.apply();
    }

    /// Shapes what a host receives, by options of `netem`.
    pub(crate) fn shape_received(&mut self, host: &str, netem: &str) {
        self.shape(SWITCH, host, netem);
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
        self.harm(shape, change(format!("qdisc del dev {device} root")));
    }

    /// Changes a byte in some datagrams that each host sends, in so many of a hundred, and makes UDP's checksum fit.
    pub(crate) fn corrupt_all(&mut self, percent: u32) {
        for host in self.hosts.clone() {
            let change = |line: &str| Change::new("tc", &host, line.to_owned());
            self.harm(change("qdisc add dev eth0 clsact"), change("qdisc del dev eth0 clsact"));
            // Byte 46 of the IP packet is the first behind our own header.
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

    /// Lets longer packets vanish in the switch, of which nobody is told.
    pub(crate) fn limit_packets(&mut self, bytes: u32) {
        for host in self.hosts.clone() {
            let mtu = |bytes| Change::new("ip", SWITCH, format!("link set {host} mtu {bytes}"));
            self.harm(mtu(bytes), mtu(MTU));
        }
        self.apply();
    }

    /// Pulls a host's cable, and the host sees it.
    pub(crate) fn unplug(&mut self, host: &str) {
        let link = |state| Change::new("ip", SWITCH, format!("link set {host} {state}"));
        self.harm(link("down"), link("up"));
        self.apply();
    }

    /// Gives a host another address in the place of the one that it has.
    pub(crate) fn move_address(&mut self, host: &str) {
        let place = self.place(host);
        let (old, new) = (address(place), Ipv4Addr::new(10, 77, 1, place as u8 + 1));
        for other in self.hosts.iter().filter(|other| *other != host) {
            batch("ip", other, &format!("neigh add {new} lladdr {} nud permanent dev eth0\n", mac(place)));
        }
        // In this order: with the first address of a network its others go.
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
        self.harm(filter("add", &drop), filter("del", ""));
    }

    /// Cuts both directions between the hosts of every pair that is not to be kept. The clients reach everybody.
    pub(crate) fn cut_all_but(&mut self, keep: impl Fn(&str, &str) -> bool) {
        let hosts: Vec<String> = self.hosts.iter().filter(|host| *host != CLIENTS).cloned().collect();
        for from in &hosts {
            for to in hosts.iter().filter(|to| *to != from && !keep(from, to) && !keep(to, from)) {
                self.cut_later(from, to);
            }
        }
        self.apply();
    }

    /// Changes something for the worse; if it is so already, anew.
    fn harm(&mut self, change: Change, cure: Change) {
        if let Some(at) = self.cures.iter().position(|other| *other == cure) {
            self.changes.push(self.cures.remove(at));
        }
        self.changes.push(change);
        self.cures.push(cure);
    }

    /// Makes everything good, the last first.
    pub(crate) fn heal(&mut self) {
        self.changes.extend(std::mem::take(&mut self.cures).into_iter().rev());
        self.apply();
    }

    /// Carries out all changes, those of a namespace together: a process for each would take long on a busy machine.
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
