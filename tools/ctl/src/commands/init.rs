//! `init`: writes the config and keys for a daemon's first start, without contacting a daemon.

mod layout;

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use haystack_client::DEFAULT_PORT;
use haystack_wire::address::Address;
use haystack_wire::keys::{KeyRing, Rights, new_cluster_key};
use haystack_wire::message::directory::FOUNDERS_LIMIT;
use serde_json::json;

use super::key::random;
use crate::cli::Init;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::instances::{self, CONFIG_DIR};
use crate::output;
use layout::{METRICS_PORT, shared_port};

/// The names of the files.
const CONFIG: &str = "haystackd.toml";
const CLUSTER_KEY: &str = "cluster.key";
const ADMIN_KEY: &str = "admin.key";

/// The only setting in the Debian package's default config, which `init` may replace.
const UNTOUCHED: &str = "founders = [\"127.0.0.1:7400\"]";

/// Writes the config and key files. Writes nothing if any of them already exists, except that the package's unmodified
/// default config may be replaced.
///
/// # Errors
/// If the host list is invalid, or a file already exists or cannot be written.
pub(crate) fn init(asked: &Init, context: &Context) -> Result<Exit, Failure> {
    check(&asked.hosts, asked.join)?;
    let path = |name: &str| asked.dir.join(name);
    let taken =
        |name: &str| path(name).symlink_metadata().is_ok() && (name != CONFIG || !is_untouched(&path(name)));
    if asked.join && !path(CLUSTER_KEY).exists() {
        let (key, host) = (path(CLUSTER_KEY), &asked.hosts[0]);
        return Err(Failure::usage(format!("{} does not exist: copy it from {host} first", key.display())));
    }
    let mut files = Vec::new();
    if !asked.join {
        let cluster = new_cluster_key(random()?);
        let ring = KeyRing::from_file_text(&cluster).map_err(|error| Failure::usage(error.to_string()))?;
        let admin = ring.client_key(Rights::ALL).expect("a cluster key has client keys of all rights");
        files.extend([(CLUSTER_KEY, cluster, 0o640), (ADMIN_KEY, admin, 0o600)]);
    }
    // A single daemon and instances would compete for the same ports, so a config of either kind is in the way.
    let existing = instances::files_in(&asked.dir);
    let configs = [CONFIG].into_iter().chain(existing.iter().map(String::as_str));
    if let Some(name) = configs.chain(files.iter().map(|(name, ..)| *name)).find(|name| taken(name)) {
        let path = path(name);
        return Err(Failure::usage(format!(
            "{} already exists; nothing was written. Overwriting it could make its cluster inaccessible: move it \
             away, or use another --dir",
            path.display()
        )));
    }
    let config_names: Vec<String> = asked
        .instances
        .map_or_else(|| vec![CONFIG.to_owned()], |count| (1..=count).map(instances::file_name).collect());
    for (index, name) in (0..).zip(&config_names) {
        files.push((name, config(asked, index)?, 0o644));
    }
    fs::create_dir_all(&asked.dir)
        .map_err(|error| Failure::usage(format!("cannot create {}: {error}", asked.dir.display())))?;
    for (done, (name, text, mode)) in files.iter().enumerate() {
        write(&path(name), text, *mode).map_err(|error| {
            // The files written so far are all new, and would make the next attempt fail.
            files[..done].iter().for_each(|(name, ..)| drop(fs::remove_file(path(name))));
            Failure::usage(format!("cannot write {}: {error}", path(name).display()))
        })?;
    }
    if !asked.join && asked.instances > Some(1) && asked.hosts.len() < 3 {
        say("warning: with fewer than three hosts, one host holds a majority of a partition's replicas");
    }
    if !asked.join && shared_port(&asked.hosts).is_none() {
        say("the hosts use different ports: on each host, add its port to `listen`, as in \"[::]:7401\"");
    }
    let names: Vec<&str> = files.iter().map(|(name, ..)| *name).collect();
    if context.json {
        let paths: Vec<String> = names.iter().map(|name| path(name).display().to_string()).collect();
        output::json(&json!({ "written": paths }))?;
    } else {
        output::line(&advice(&names, asked))?;
    }
    Ok(Exit::Done)
}

/// Checks that the hosts can form one cluster.
fn check(hosts: &[String], join: bool) -> Result<(), Failure> {
    if hosts.len() > FOUNDERS_LIMIT {
        let text = format!("too many hosts ({}): the maximum is {FOUNDERS_LIMIT}", hosts.len());
        return Err(Failure::usage(text));
    }
    let mut seen = BTreeSet::new();
    for host in hosts {
        let Ok(address) = host.parse::<Address>() else { continue };
        if let Address::Ip(addr) = &address
            && addr.ip().is_loopback()
            && (join || hosts.len() > 1)
        {
            return Err(Failure::usage(format!(
                "no other host can reach `{host}`. For a cluster on this host alone, run `haystackd dev --data-dir DIR`"
            )));
        }
        if !seen.insert(address.to_string()) {
            return Err(Failure::usage(format!(
                "`{host}` is listed twice: each daemon needs its own address"
            )));
        }
    }
    Ok(())
}

/// The config of the daemon with this index on its host.
fn config(asked: &Init, index: u16) -> Result<String, Failure> {
    let members = match asked.instances {
        Some(count) if !asked.join => layout::founders(&asked.hosts, count)?,
        _ => asked.hosts.clone(),
    };
    let list: Vec<String> = members.iter().map(|member| format!("\"{member}\"")).collect();
    let port = shared_port(&asked.hosts).filter(|_| !asked.join).unwrap_or(DEFAULT_PORT) + index;
    let shows_port = port != DEFAULT_PORT || asked.instances.is_some();
    let (what, key) = if asked.join {
        ("Members of the existing cluster to join.", "seeds")
    } else {
        ("Initial members that bootstrap the cluster. The list must be identical on all of them.", "founders")
    };
    let advertise = if asked.join {
        let own = own_address(&asked.hosts[0])?;
        let own = if shows_port { SocketAddr::new(own, port).to_string() } else { own.to_string() };
        format!("# Address at which peers reach this node.\nadvertise = \"{own}\"\n\n")
    } else {
        // An initial member finds its own address in `founders`.
        String::new()
    };
    let listen = if shows_port { format!("[::]:{port}") } else { "[::]".to_owned() };
    let metrics = METRICS_PORT + index;
    let instance =
        asked.instances.map_or_else(layout::single_settings, |count| layout::instance_settings(index, count));
    let partitions = if asked.join {
        ""
    } else {
        "# Start with one partition, and split it as data and load grow.\npartitions = \"auto\"\n\n"
    };
    let storage = if asked.in_memory {
        "# Data is kept in memory only. Set `durable = true` to keep it on disk.\n"
    } else {
        "# Keep data on disk, so that acknowledged writes survive a power cut of all hosts.\ndurable = true\n"
    };
    Ok(format!(
        "# Configuration of haystackd. The manual page haystackd(8) explains all keys.\n\n\
         # {what}\n\
         {key} = [{}]\n\n\
         # Listen on all addresses of this host.\n\
         listen = \"{listen}\"\n\n\
         {advertise}key_file = \"{CLUSTER_KEY}\"\n\n\
         {partitions}{storage}\n\
         # On the Redis port, requeue a popped job that may not have reached its worker. Jobs may then run twice.\n\
         resp_redeliver = \"unread\"\n\n\
         # Status page, metrics, /readyz for restarts, /servingz for load balancers. Loopback hides them from other hosts.\n\
         metrics = \"127.0.0.1:{metrics}\"\n{instance}",
        list.join(", ")
    ))
}

/// The local source address for traffic to `host`. Nothing is sent.
fn own_address(host: &str) -> Result<IpAddr, Failure> {
    let (name, port) = match host.parse::<Address>() {
        Ok(Address::Name(name, port)) => (name, port),
        Ok(Address::Ip(addr)) => (addr.ip().to_string(), addr.port()),
        Err(problem) => return Err(Failure::usage(problem)),
    };
    let found = (name.as_str(), port).to_socket_addrs().and_then(source_address);
    found.map_err(|error| Failure::usage(format!("cannot reach `{host}`: {error}")))
}

/// The local source address for the first of `targets` that has a route. All are tried because this host may lack IPv4
/// or IPv6.
fn source_address(targets: impl IntoIterator<Item = SocketAddr>) -> io::Result<IpAddr> {
    let source = |to: SocketAddr| {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(to)?;
        Ok(socket.local_addr()?.ip())
    };
    let found = targets.into_iter().map(source).reduce(Result::or);
    found.unwrap_or_else(|| Err(io::Error::other("the name has no address")))
}

fn is_untouched(path: &Path) -> bool {
    let says = |line: &&str| !line.is_empty() && !line.starts_with('#');
    fs::read_to_string(path).is_ok_and(|text| text.lines().map(str::trim).filter(says).eq([UNTOUCHED]))
}

/// Writes a file atomically. It never has wider permissions than `mode`.
fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let next = path.with_extension("next");
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.set_permissions(Permissions::from_mode(mode)))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&next, path));
    written.inspect_err(|_| drop(fs::remove_file(&next)))
}

fn advice(names: &[&str], asked: &Init) -> String {
    let dir = asked.dir.display();
    let (unit, config, daemons) = match asked.instances {
        Some(_) => ("haystackd.target", "instance-N.toml", "daemons"),
        None => ("haystackd", CONFIG, "daemon"),
    };
    let mut start = format!("systemctl enable --now {unit}");
    if asked.dir != Path::new(CONFIG_DIR) {
        start += &format!(
            "\nThe service reads /etc/haystack. To use the files in place: haystackd run --config {dir}/{config}"
        );
    }
    let written = format!("wrote {} in {dir}", names.join(", "));
    if asked.join || asked.hosts.len() == 1 {
        return format!("{written}\nStart the {daemons}: {start}");
    }
    format!(
        "{written}\nCopy these files to the other hosts. For each:\n  scp -p {dir}/{{{}}} root@HOST:{dir}/\n\
         Then, on every host: {start}",
        names.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_address_of_a_seed_is_skipped() {
        // A link-local address without an interface is invalid on every host.
        let targets = ["[fe80::1]:7400", "127.0.0.1:7400"].map(|text| text.parse().unwrap());
        assert!(source_address([targets[0]]).is_err());
        assert_eq!(source_address(targets).unwrap(), IpAddr::from([127, 0, 0, 1]));
    }

    #[test]
    fn the_debian_default_config_is_recognized_as_unmodified() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        assert!(is_untouched(&root.join("daemon/haystackd/haystackd.toml")));
    }
}
