//! Arguments of `init`.

use std::path::PathBuf;

use haystack_wire::address::Address;
use structopt::StructOpt;

use super::Options;

const INSTANCES_MAX: u16 = 32;

/// Arguments of `init`.
#[derive(Debug, StructOpt)]
#[structopt(usage = "haystackctl init [--join] <HOST>... [OPTIONS]")]
pub(crate) struct Init {
    /// All initial members or, with --join, some current members: HOST or HOST:PORT
    #[structopt(value_name = "HOST", required = true, parse(try_from_str = host))]
    pub(crate) hosts: Vec<String>,
    /// Create the config for a node that joins an existing cluster; requires that cluster's `cluster.key`
    #[structopt(long)]
    pub(crate) join: bool,
    /// Keep data in memory only, instead of writing `durable = true`. A restart then discards the node's replicas
    #[structopt(long)]
    pub(crate) in_memory: bool,
    /// Run this many daemons on each host, 1 to 32, to use more cores. They take consecutive ports and share the memory;
    /// `haystackd.target` starts them
    #[structopt(long, value_name = "COUNT", parse(try_from_str = instances))]
    pub(crate) instances: Option<u16>,
    /// Output directory
    #[structopt(long, value_name = "DIR", default_value = "/etc/haystack", parse(from_os_str))]
    pub(crate) dir: PathBuf,
    #[structopt(flatten)]
    pub(super) options: Options,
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
