//! Arguments of `init` and the other commands that write a host's config directory.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use haystack_wire::address::Address;
use haystack_wire::message::caches::CacheRule;
use haystack_wire::message::directory::{GROUPS_LIMIT, NAME_LIMIT};
use haystack_wire::message::membership::META_TEXT_LIMIT;
use rustls::pki_types::DnsName;
use structopt::StructOpt;

use super::admin::replicas;

const INSTANCES_MAX: u16 = 32;
/// The default port of the `metrics` setting.
pub(crate) const METRICS_PORT: u16 = 9742;

const INIT_HELP: &str = "FILES:
    For a new cluster, `init` writes haystackd.toml, backup.conf, cluster.key and admin.key. It never overwrites them";

/// Arguments of `init`.
#[derive(Debug, StructOpt)]
#[structopt(usage = "haystackctl init [--redis | --join] <HOST>... [OPTIONS]", after_help = INIT_HELP)]
pub(crate) struct Init {
    /// All initial members or, with --join, some current members: HOST or HOST:PORT
    #[structopt(value_name = "HOST", required = true, use_delimiter = true, parse(try_from_str = host))]
    pub(crate) hosts: Vec<String>,
    /// Replicas per partition, 1 to 9; `set replicas` changes it later [default: 3]
    #[structopt(long, value_name = "N", conflicts_with_all = &["join", "from"], parse(try_from_str = replicas))]
    pub(crate) replicas: Option<u32>,
    /// Number of partitions, 1 to 1024. This turns off the setting `auto_split` [default: one, which splits as its data
    /// and load grow]
    #[structopt(long, value_name = "N", conflicts_with_all = &["join", "from"], parse(try_from_str = partitions))]
    pub(crate) partitions: Option<u32>,
    /// Serve Redis and Sentinel clients over the network, with a user and TLS. Prints the URL for applications, and writes
    /// `cluster.bundle`, from which `install` sets up the other hosts
    #[structopt(long)]
    pub(crate) redis: bool,
    /// With --redis: file with the password of the user `default`, or - for standard input [default: a random one]
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) password_file: Option<PathBuf>,
    #[structopt(flatten)]
    pub(crate) certificate: OwnCertificate,
    /// With --redis: a further name for the certificates, such as that of a load balancer; repeatable. The URL uses the first
    #[structopt(long, value_name = "NAME", number_of_values = 1, parse(try_from_str = client_facing))]
    pub(crate) tls_name: Vec<String>,
    /// With --redis: name or IP address at which applications reach this host [default: its entry among the hosts]
    #[structopt(long, value_name = "NAME", parse(try_from_str = client_facing))]
    pub(crate) announce: Option<String>,
    /// With --redis: the master name that Sentinel clients use; repeatable [default: mymaster]
    #[structopt(long, value_name = "NAME", number_of_values = 1, conflicts_with = "from", parse(try_from_str = master_name))]
    pub(crate) master_name: Vec<String>,
    /// With --redis: take the CA, users, keys and settings from this scheduled backup of a lost cluster, so that its
    /// applications can connect. Then `restore` the same directory
    #[structopt(
        long,
        value_name = "BACKUP",
        requires = "redis",
        conflicts_with_all = &["password-file", "in-memory", "instances"],
        parse(from_os_str)
    )]
    pub(crate) from: Option<PathBuf>,
    /// Create the config for a node that joins an existing cluster; requires that cluster's `cluster.key`. The node is
    /// durable unless the cluster is in memory mode
    #[structopt(long)]
    pub(crate) join: bool,
    /// Keep data in memory only, by writing `durable = false`. A restart then discards the node's replicas
    #[structopt(long)]
    pub(crate) in_memory: bool,
    /// Mark a database or a prefix as a cache, whose keys are evicted when memory is short: `1`, `2=volatile-lru` or
    /// `0:cache:`; repeatable
    #[structopt(long, value_name = "DB[:PREFIX][=POLICY]", number_of_values = 1, conflicts_with_all = &["join", "from"])]
    pub(crate) cache: Vec<CacheRule>,
    /// Run this many daemons on each host, 1 to 32, to use more cores. They take consecutive ports and share the memory;
    /// `haystackd.target` starts them
    #[structopt(long, value_name = "COUNT", parse(try_from_str = instances))]
    pub(crate) instances: Option<u16>,
    #[structopt(flatten)]
    pub(crate) site: Site,
    /// Output directory
    #[structopt(long, value_name = "DIR", default_value = "/etc/haystack", parse(from_os_str))]
    pub(crate) dir: PathBuf,
}

/// Arguments of `install`.
#[derive(Debug, StructOpt)]
pub(crate) struct Install {
    /// The `cluster.bundle` from `init --redis` or `bundle`, or - for standard input
    #[structopt(value_name = "BUNDLE", parse(from_os_str))]
    pub(crate) bundle: PathBuf,
    /// Replace this host's keys, users and CA with the bundle's, and reload its daemons. A host that has not joined the
    /// cluster yet also takes the current members
    #[structopt(long)]
    pub(crate) replace: bool,
    /// Accept the data of an earlier installation on this host. Use this only if it belongs to the bundle's cluster
    #[structopt(long)]
    pub(crate) keep_data: bool,
    /// Name or IP address at which applications reach this host [default: its entry among the initial members, or its IP
    /// address]
    #[structopt(long, value_name = "NAME", parse(try_from_str = client_facing))]
    pub(crate) announce: Option<String>,
    #[structopt(flatten)]
    pub(crate) site: Site,
    #[structopt(flatten)]
    pub(crate) certificate: OwnCertificate,
    /// Output directory
    #[structopt(long, value_name = "DIR", default_value = "/etc/haystack", parse(from_os_str))]
    pub(crate) dir: PathBuf,
}

/// Arguments of `bundle`, and of the other commands that take only a config directory.
#[derive(Debug, StructOpt)]
pub(crate) struct Bundle {
    /// Config directory
    #[structopt(long, value_name = "DIR", default_value = "/etc/haystack", parse(from_os_str))]
    pub(crate) dir: PathBuf,
}

/// Arguments of `certificate`.
#[derive(Debug, StructOpt)]
pub(crate) struct Certificate {
    /// A further name for this and later certificates, such as that of a load balancer; repeatable
    #[structopt(long, value_name = "NAME", number_of_values = 1, parse(try_from_str = client_facing))]
    pub(crate) tls_name: Vec<String>,
    #[structopt(flatten)]
    pub(crate) certificate: OwnCertificate,
    /// Config directory
    #[structopt(long, value_name = "DIR", default_value = "/etc/haystack", parse(from_os_str))]
    pub(crate) dir: PathBuf,
}

// A doc comment here would replace the description of the commands.
#[derive(Debug, StructOpt)]
pub(crate) struct OwnCertificate {
    /// PEM file with your own certificate chain for the Redis port [default: a certificate of the cluster's own CA]
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM file with its private key [default: the file of --tls-cert]
    #[structopt(long, value_name = "FILE", requires = "tls-cert", parse(from_os_str))]
    pub(crate) tls_key: Option<PathBuf>,
}

// A doc comment here would replace the description of the commands.
#[derive(Debug, StructOpt)]
pub(crate) struct Site {
    /// This host's failure domain, such as a rack or an availability zone. Replicas are spread across zones
    #[structopt(long, value_name = "NAME", parse(try_from_str = zone))]
    pub(crate) zone: Option<String>,
    /// Address for metrics and the status page, which have no authentication. The bundle passes `0.0.0.0` or `[::]` on to the
    /// other hosts, but not one host's own address [default: that of the bundle, or 127.0.0.1:9742]
    #[structopt(long, value_name = "IP[:PORT]", parse(try_from_str = metrics))]
    pub(crate) metrics: Option<SocketAddr>,
}

fn zone(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_LIMIT || text.contains(char::is_control) {
        return Err(format!("expected a name of 1 to {NAME_LIMIT} bytes, without control characters"));
    }
    if text.contains(',') {
        return Err(
            "expected one zone for this host alone, without commas: pass the other zones to `install`"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// Parses the `IP[:PORT]` of the `metrics` setting.
pub(crate) fn metrics_address(text: &str) -> Option<SocketAddr> {
    text.parse()
        .ok()
        .or_else(|| Some(SocketAddr::new(text.trim_matches(['[', ']']).parse().ok()?, METRICS_PORT)))
}

fn metrics(text: &str) -> Result<SocketAddr, String> {
    metrics_address(text).filter(|addr| addr.port() != 0 && !addr.ip().is_multicast()).ok_or_else(|| {
        format!(
            "expected an IP address with an optional port, such as 0.0.0.0 or 10.0.0.1:9742, found `{text}`"
        )
    })
}

/// Checks that a certificate can hold a name or IP address, and that Sentinel can announce it with a port.
fn client_facing(text: &str) -> Result<String, String> {
    const LENGTH_MAX: usize = META_TEXT_LIMIT - ":65535".len();
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => host(&ip.to_string()),
        Err(_) if DnsName::try_from(text).is_ok() && text.len() <= LENGTH_MAX => {
            Ok(text.to_ascii_lowercase())
        }
        Err(_) => Err(format!(
            "expected an IP address or a host name of at most {LENGTH_MAX} bytes, without a port, found `{text}`"
        )),
    }
}

/// Checks a name as the daemon checks its `resp_sentinel_names`.
fn master_name(text: &str) -> Result<String, String> {
    const BYTES_MAX: usize = 128;
    if text.is_empty()
        || text.len() > BYTES_MAX
        || text.contains(|it: char| it.is_whitespace() || it.is_control())
    {
        return Err(format!("expected a name of 1 to {BYTES_MAX} bytes, without spaces"));
    }
    Ok(text.to_owned())
}

fn partitions(text: &str) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| (1..=GROUPS_LIMIT as u32).contains(count));
    count.ok_or_else(|| {
        format!("expected a number from 1 to {GROUPS_LIMIT}, found `{text}`. For automatic splits, omit the option")
    })
}

fn instances(text: &str) -> Result<u16, String> {
    let count = text.parse().ok().filter(|count| (1..=INSTANCES_MAX).contains(count));
    count.ok_or_else(|| format!("expected a number of daemons from 1 to {INSTANCES_MAX}, found `{text}`"))
}

/// Checks that other hosts can use an address, and returns its text.
fn host(text: &str) -> Result<String, String> {
    match text.parse()? {
        Address::Ip(addr) if addr.ip().is_unspecified() || addr.ip().is_multicast() => {
            Err(format!("`{text}` is not a unicast address"))
        }
        Address::Ip(_) | Address::Name(..) => Ok(text.to_owned()),
    }
}
