//! `init` and the other commands that write a host's config directory.

mod authority;
mod bundle;
mod disk;
pub(super) mod files;
mod host;
mod install;
mod layout;
mod mandate;
mod mode;
mod redis;
mod refresh;
mod replace;
mod site;
mod statements;
mod successor;
mod tls;
mod users;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use haystack_client::DEFAULT_PORT;
use haystack_input::memory::most_limit;
use haystack_input::presets::{MEMORY_MODE, MEMORY_MODE_COMMENT};
use haystack_input::units::format_size;
use haystack_wire::address::Address;
use haystack_wire::keys::{KeyRing, Rights, new_cluster_key};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::directory::FOUNDERS_LIMIT;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::key::random;
use super::orders::warn_of_few_replicas;
use crate::cli::{Init, METRICS_PORT};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::instances::{self, BACKUP_TEMPLATE, CONFIG_DIR};
use crate::platform;
pub(crate) use authority::authority;
use files::{ADMIN_KEY, BACKUP, BOOTSTRAP, CLUSTER_KEY, CONFIG, Files};
use host::own_address;
pub(crate) use install::{certificate, install};
use layout::{RESP_PORT, RESP_SENTINEL_PORT, shared_port};
pub(crate) use refresh::{bundle, refresh};
pub(crate) use successor::check_backup;
pub(crate) use users::save_users;

/// Writes the config and key files. Writes nothing if any of them already exists, except that the package's unmodified
/// default config may be replaced.
///
/// # Errors
/// If the host list is invalid, or a file already exists or cannot be written.
pub(crate) fn init(asked: &Init, context: &Context) -> Result<Exit, Failure> {
    check(&asked.hosts, asked.join)?;
    check_redis(asked)?;
    check_replicas(asked)?;
    site::check(asked)?;
    let key = asked.dir.join(CLUSTER_KEY);
    if asked.join && !key.exists() {
        let host = &asked.hosts[0];
        return Err(Failure::usage(format!("{} does not exist: copy it from {host} first", key.display())));
    }
    // A single daemon and instances would compete for the same ports, so a config of either kind is in the way.
    if let Some(name) = files::configs_in(&asked.dir).first() {
        return Err(files::in_the_way(&asked.dir, name));
    }
    if let Some(backup) = &asked.from {
        return redis::init(asked, successor::files(asked, backup)?, context);
    }
    let mut files = Files::new();
    if !asked.join {
        let cluster = new_cluster_key(random()?);
        let ring = KeyRing::from_file_text(&cluster).map_err(|error| Failure::usage(error.to_string()))?;
        let admin = ring.client_key(Rights::ALL).expect("a cluster key has client keys of all rights");
        files.push((CLUSTER_KEY.to_owned(), cluster));
        // From a bundle, each host derives the admin key itself.
        files.extend((!asked.redis).then(|| (ADMIN_KEY.to_owned(), admin)));
    }
    let config_names: Vec<String> = asked
        .instances
        .map_or_else(|| vec![CONFIG.to_owned()], |count| (1..=count).map(instances::file_name).collect());
    let is_in_memory = mode::is_in_memory(asked, context)?;
    for (index, name) in (0..).zip(config_names) {
        files.push((name, config(asked, index, is_in_memory)?));
    }
    if !files::is_taken(&asked.dir, BACKUP) || asked.redis {
        files.push((BACKUP.to_owned(), BACKUP_TEMPLATE.to_owned()));
    }
    if !asked.join && asked.instances > Some(1) && asked.hosts.len() < 3 {
        say("warning: with fewer than three hosts, one host holds a majority of a partition's replicas");
    }
    asked.replicas.into_iter().for_each(warn_of_few_replicas);
    if asked.redis {
        return redis::init(asked, files, context);
    }
    let files = site::apply(&asked.site, files)?;
    create_cluster_files(&asked.dir, &files)?;
    if !asked.join && shared_port(&asked.hosts).is_none() {
        say("the hosts use different ports: on each host, add its port to `listen`, as in \"[::]:7401\"");
    }
    let (written, json) = summary(asked, &files);
    report(context, &format!("{written}\n{}", advice(&files, asked)), &json)
}

#[derive(Serialize, JsonSchema)]
pub(super) struct InitJson {
    #[serde(flatten)]
    written: files::WrittenJson,
    /// The memory limit of a daemon on this host.
    memory_limit_bytes: Option<u64>,
    #[serde(flatten)]
    redis: Option<redis::RedisJson>,
}

/// The written files, and the size of the store that their config gives on this host, as text and as JSON.
fn summary(asked: &Init, files: &Files) -> (String, InitJson) {
    let (mut text, written) = files::written(&asked.dir, files::names(files));
    let instances = files::names(files).filter(|name| instances::is_file_name(name)).count() as u64;
    let share = platform::memory().map(|bytes| bytes / instances.max(1));
    let limit = share.map(most_limit);
    if let Some(limit) = limit {
        let daemon = if instances > 0 { "each daemon" } else { "the daemon" };
        text += &format!(
            "\nOn this host, {daemon} stores up to {} of data. Set `memory_limit` to change that, and `memory_ceiling` to cap the whole daemon.",
            format_size(limit)
        );
    }
    if asked.from.is_none() {
        text += &format!(
            "\nThe service takes a backup every night. To copy it elsewhere, set `copy` in {BACKUP}."
        );
    }
    (text, InitJson { written, memory_limit_bytes: limit, redis: None })
}

/// Writes the files, unless one of them exists.
fn create_cluster_files(dir: &Path, files: &Files) -> Result<(), Failure> {
    if let Some(name) = files::names(files).find(|name| *name != BOOTSTRAP && files::is_taken(dir, name)) {
        return Err(files::in_the_way(dir, name));
    }
    // They would be those of an earlier cluster.
    for name in [instances::MEMBERS, BOOTSTRAP] {
        drop(std::fs::remove_file(dir.join(name)));
    }
    files::create(dir, files)?;
    disk::warn_if_small(dir);
    Ok(())
}

fn report(context: &Context, text: &str, json: &(impl Serialize + JsonSchema)) -> Result<Exit, Failure> {
    context.print(text, json).map(|()| Exit::Done)
}

/// Checks that the other arguments suit `--redis`, or its absence.
fn check_redis(asked: &Init) -> Result<(), Failure> {
    let needs_redis = asked.password_file.is_some()
        || asked.certificate.tls_cert.is_some()
        || asked.announce.is_some()
        || !asked.tls_name.is_empty()
        || !asked.master_name.is_empty();
    let problem = if asked.join && (asked.redis || needs_redis) {
        "--join does not set up the Redis port: run `haystackctl bundle` on a member, and `haystackctl install` here"
    } else if needs_redis && !asked.redis {
        "--password-file, --tls-cert, --tls-name, --announce and --master-name are for the Redis port: add --redis"
    } else if asked.redis && shared_port(&asked.hosts).is_none() {
        "with --redis, list each host once and with the same port. For several daemons per host, add --instances"
    } else if asked.redis
        && shared_port(&asked.hosts).is_some_and(|port| [RESP_PORT, RESP_SENTINEL_PORT].contains(&port))
    {
        "a host's port is the one for its peers, not the Redis port: list the hosts without ports"
    } else {
        return Ok(());
    };
    Err(Failure::usage(problem))
}

/// Refuses a replication factor with which the cluster would start under-replicated, as `set replicas` does.
fn check_replicas(asked: &Init) -> Result<(), Failure> {
    let daemons = asked.hosts.len() * usize::from(asked.instances.unwrap_or(1));
    match asked.replicas {
        Some(replicas) if replicas as usize > daemons => Err(Failure::usage(format!(
            "{replicas} replicas need {replicas} nodes, but the cluster starts with {daemons}: list more hosts, or run \
             `haystackctl set replicas {replicas}` once they have joined"
        ))),
        _ => Ok(()),
    }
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
fn config(asked: &Init, index: u16, is_in_memory: bool) -> Result<String, Failure> {
    let members = match asked.instances {
        Some(count) if !asked.join => layout::founders(&asked.hosts, count)?,
        _ => asked.hosts.clone(),
    };
    let port = shared_port(&asked.hosts).filter(|_| !asked.join).unwrap_or(DEFAULT_PORT) + index;
    let shows_port = port != DEFAULT_PORT || asked.instances.is_some();
    let (comment, key) = if asked.join {
        (statements::SEEDS_COMMENT, "seeds")
    } else {
        (statements::FOUNDERS_COMMENT, "founders")
    };
    let members = statements::list(key, &members);
    let sizes = layout::bootstrap_settings(asked);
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
    let instance = asked.instances.map(|count| layout::instance_settings(index, count)).unwrap_or_default();
    let redis = match asked.instances {
        _ if asked.redis => layout::redis_settings(asked, index),
        Some(_) => layout::instance_redis_examples(index),
        None => layout::single_redis_examples(),
    };
    let storage =
        if is_in_memory { format!("{MEMORY_MODE_COMMENT}\n{MEMORY_MODE}\n\n") } else { String::new() };
    let rules = CacheRules::new(asked.cache.clone())
        .map_err(|problem| Failure::usage(format!("--cache: {problem}")))?;
    let rules = Vec::from_iter(rules.iter().map(|rule| Value::from(rule.to_string()).to_string()));
    let caches = match rules.join(", ") {
        list if list.is_empty() => list,
        list => format!(
            "# The cluster's first cache rules. Change them later with `haystackctl cache`.\ncaches = [{list}]\n\n"
        ),
    };
    Ok(format!(
        "# Configuration of haystackd. The manual page haystackd(8) explains all keys.\n\n\
         {comment}\n\
         {members}\n\
         {sizes}\
         # Listen on all addresses of this host.\n\
         listen = \"{listen}\"\n\n\
         {advertise}key_file = \"{CLUSTER_KEY}\"\n\n\
         {storage}\
         # The daemon may use all memory of this host. Set a size if other programs need memory here.\n\
         memory_ceiling = \"auto\"\n\n\
         {caches}\
         # Status page, metrics, /readyz for restarts, /servingz for load balancers. Loopback hides them from other hosts.\n\
         metrics = \"127.0.0.1:{metrics}\"\n{instance}{redis}"
    ))
}

const fn unit(has_instances: bool) -> &'static str {
    if has_instances { "haystackd.target" } else { "haystackd" }
}

fn start_command(dir: &Path, has_instances: bool) -> String {
    let start = format!("systemctl enable --now {}", unit(has_instances));
    if dir == Path::new(CONFIG_DIR) {
        return start;
    }
    let config = dir.join(if has_instances { "instance-N.toml" } else { CONFIG });
    let config = config.display();
    format!(
        "{start}\nThe service reads /etc/haystack. To use the files in place: haystackd run --config {config}"
    )
}

fn advice(files: &Files, asked: &Init) -> String {
    let dir = asked.dir.display();
    let start = start_command(&asked.dir, asked.instances.is_some());
    if asked.join || asked.hosts.len() == 1 {
        return format!(
            "Start the {}: {start}",
            if asked.instances.is_some() { "daemons" } else { "daemon" }
        );
    }
    format!(
        "Copy these files to the other hosts. For each:\n  scp -p {dir}/{{{}}} root@HOST:{dir}/\n\
         Then, on every host: {start}",
        files::names(files).collect::<Vec<_>>().join(",")
    )
}
