//! The connections that each workload opens.

use std::pin::Pin;

use super::connection::Connection;
use super::{
    Gateways, caches, changes, deadlines, dependencies, fields, flushes, functions, groups, listings,
    lock_flushes, messages, models, notifications, policies, queues, reservations, wakeups, workloads,
};
use crate::check::Check;
use crate::scenario::gateways::Workload;

pub(super) type Task = Pin<Box<dyn Future<Output = Check>>>;

/// Creates a connection's task.
pub(super) type Role = fn(Connection) -> Task;

macro_rules! roles {
    ($($task:path),*) => { vec![$((|io| Box::pin($task(io))) as Role),*] };
}

/// Starts a connection's task, after a login if the gateways have users.
pub(super) fn start(role: Role, mut io: Connection) -> Task {
    Box::pin(async move {
        if io.settings.flushes {
            flushes::log_in(&mut io, "default").await?;
        }
        role(io).await
    })
}

/// The clients of one gateway.
pub(super) fn clients(settings: &Gateways) -> impl Iterator<Item = Role> + use<> {
    let connections = settings.connections as usize;
    let workloads = settings.enabled().flat_map(move |workload| match workload {
        Workload::Strings => roles![workloads::work].repeat(connections),
        Workload::Models => roles![models::work].repeat(connections.div_ceil(2)),
        Workload::Dependencies => roles![dependencies::work].repeat(connections.div_ceil(2)),
        Workload::Queues => {
            roles![queues::consume, queues::produce, queues::consume].repeat(connections.div_ceil(4))
        }
        Workload::Groups => {
            roles![groups::consume, groups::produce, groups::consume].repeat(connections.div_ceil(4))
        }
        Workload::Wakeups => roles![wakeups::wait, wakeups::wake],
        Workload::Messages => roles![messages::subscribe, messages::publish],
        Workload::Caches => roles![caches::read, caches::write],
        Workload::Listings => {
            roles![listings::list, listings::write, listings::list, reservations::list, reservations::write]
        }
        Workload::Fields => {
            [roles![fields::work].repeat(connections.div_ceil(2)), roles![deadlines::work].to_vec()].concat()
        }
    });
    workloads
        .chain(roles![notifications::listen].repeat(settings.notifies.into()))
        .chain(roles![changes::watch, changes::write, changes::watch].repeat(settings.mirrors.into()))
        .chain(
            roles![functions::change, functions::call, functions::call].repeat(settings.has_functions.into()),
        )
        .chain(roles![policies::work].repeat(settings.sets_policies.into()))
        .chain(roles![flushes::work, flushes::work, flushes::look_for_tears].repeat(settings.flushes.into()))
        .chain(roles![lock_flushes::work, lock_flushes::hold].repeat(settings.flushes.into()))
}

/// The connections that read the final state. Only the strings are read through every gateway.
pub(super) fn audits(settings: &Gateways, is_first: bool) -> impl Iterator<Item = Role> + use<> {
    settings.enabled().flat_map(move |workload| match workload {
        Workload::Strings => roles![workloads::audit],
        Workload::Models if is_first => roles![models::audit],
        Workload::Dependencies if is_first => roles![dependencies::audit],
        Workload::Queues if is_first => roles![queues::audit],
        Workload::Groups if is_first => roles![groups::audit],
        Workload::Messages if is_first => roles![messages::audit],
        _ => Vec::new(),
    })
}
