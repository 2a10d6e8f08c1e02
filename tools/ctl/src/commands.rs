//! The commands.

mod addresses;
mod ask;
mod backup;
pub(crate) mod bug_report;
mod cache;
mod child;
mod config;
mod coordinator;
mod each;
mod events;
mod found;
mod get;
mod init;
mod key;
mod kubernetes;
mod links;
mod locate;
mod lock;
mod members;
mod node;
mod orders;
mod partitions;
mod plans;
mod prefix;
mod recover;
mod register;
mod restore;
mod rolling;
mod secret;
mod shared;
mod status;
#[cfg(test)]
mod tests;
mod top;
mod txn;
mod until;
mod upgrade;
mod user;
mod verify;
mod watch;
mod write;

use haystack_console::release::Requirement;
use haystack_copy::{dump, load, migrate};
use haystack_wire::message::data::Expiry;

use crate::cli::{Command, UpgradeCommand};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output;
pub(crate) use lock::run_if_helper;

/// Runs a command.
///
/// # Errors
/// The command's failure, with its exit status.
pub(crate) fn run(command: &Command, context: &Context) -> Result<Exit, Failure> {
    let requirement = match command {
        _ if !command.works_at_any_level() => Requirement::default(),
        Command::Get(_) | Command::Put(_) | Command::Cas(_) | Command::Delete(_) => Requirement::none(),
        _ => Requirement::any_level(),
    };
    let context = &Context { requirement, ..context.clone() };
    match command {
        Command::Get(asked) => get::get(asked, context),
        Command::Put(asked) => write::put(asked, context),
        Command::Delete(asked) => write::delete(asked, context),
        Command::Cas(asked) => write::cas(asked, context),
        Command::Incr(asked) => txn::incr(asked, context),
        Command::Ttl(asked) => txn::ttl(asked, context),
        Command::Expire(asked) => txn::expire(&asked.key, asked.db, Expiry::After(asked.ttl), context),
        Command::Persist(asked) => txn::expire(&asked.key, asked.db, Expiry::Never, context),
        Command::Txn(asked) => txn::txn(asked.db, context),
        Command::List(asked) => prefix::list(asked, context),
        Command::Watch(asked) => watch::watch(asked, context),
        Command::Lock(asked) => lock::lock(asked, context),
        Command::Register(asked) => register::register(asked, context),
        Command::Status(asked) if asked.links => links::links(context),
        Command::Status(asked) => status::status(asked, context),
        Command::Top(asked) => top::top(asked, context),
        Command::Members => members::members(context),
        Command::Addresses => addresses::addresses(context),
        Command::Partitions(asked) => partitions::partitions(asked, context),
        Command::Coordinator => coordinator::coordinator(context),
        Command::Where(asked) => locate::locate(asked, context),
        Command::Events(asked) => events::events(asked, context),
        Command::Wait(_) => status::wait_ready(context),
        Command::Verify(asked) => verify::verify(asked, context),
        Command::BugReport(asked) => bug_report::bug_report(asked, context),
        Command::Load(asked) => load::load(&asked.into(), context),
        Command::Import(asked) => migrate::migrate(migrate::Direction::Import, &asked.into(), context),
        Command::Export(asked) => migrate::migrate(migrate::Direction::Export, &asked.into(), context),
        Command::Dump(asked) if asked.prefix.is_none() && asked.db.given.is_none() => dump::dump(context),
        Command::Dump(asked) => {
            dump::dump_prefix(&asked.db.key(asked.prefix.as_deref().unwrap_or_default()), context)
        }
        Command::Backup(asked) => backup::backup(asked, context),
        Command::Restore(asked) => restore::restore(asked, context),
        Command::Drain(asked) => orders::drain(asked, context),
        Command::Keep(asked) => orders::keep(asked, context),
        Command::Remove(asked) => orders::remove(asked, context),
        Command::Replace(asked) => orders::replace(asked, context),
        Command::Rebalance(how) => orders::rebalance(*how, context),
        Command::Set(asked) => orders::set(asked, context),
        Command::Split(asked) => orders::split(asked, context),
        Command::TransferLeader(asked) => orders::transfer_leader(asked, context),
        Command::Plans(asked) => plans::plans(asked, context),
        Command::Abort(asked) => orders::abort(asked, context),
        Command::Config(asked) => config::config(asked, context),
        Command::Cache(asked) => cache::cache(asked, context),
        Command::RollingCheck(asked) => rolling::rolling_check(asked, context),
        Command::Upgrade(UpgradeCommand::Finalize) => upgrade::finalize(context),
        Command::Recover(asked) => recover::recover(asked, context),
        Command::Init(asked) => init::init(asked, context),
        Command::Install(asked) => init::install(asked, context),
        Command::Bundle(asked) => init::bundle(asked, context),
        Command::Refresh(asked) => init::refresh(asked, context),
        Command::Certificate(asked) => init::certificate(asked, context),
        Command::Authority(asked) => init::authority(asked, context),
        Command::Key(asked) => key::key(asked, context),
        Command::User(asked) => user::user(asked, context),
        Command::Found(asked) => found::found(asked, context),
        Command::Kubernetes(asked) => kubernetes::kubernetes(asked, context),
        Command::Completions(asked) => output::write(asked.script().as_bytes()).map(|()| Exit::Done),
    }
}
