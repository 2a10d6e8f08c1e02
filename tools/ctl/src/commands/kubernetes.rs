//! `kubernetes`: the init container, sidecar and preStop hook of the Helm chart
//! (docs/operations/containers.md#scale).
//!
//! All three take the number of pods from the API server, so it does not matter which tool changed it.

mod api;
mod reload;
mod restart;
mod scaling;

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use haystack_client::Connection;
use haystack_status::Levels;
use haystack_wire::level::Feature;
use haystack_wire::message::directory::FOUNDERS_LIMIT;
use haystack_wire::message::plan::Order;

use super::ask;
use super::status::{View, look};
use super::until::Goal;
use crate::cli::{Kubernetes, KubernetesCommand, Options, Pod};
use crate::clock::{Limit, pause};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::signals::stop_after_report;
use api::Api;
use reload::Secrets;
use restart::Restart;
use scaling::{Scaler, Step, Target};

/// The pause between two rounds. A round of scaling makes all daemons report, as a refresh of the status page does.
const PERIOD: Duration = Duration::from_secs(2);
/// The timeout for a status. The daemon is in the same pod, and waits 400 ms for its peers.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the hook delays a stop while the API server or the pod's own daemon does not answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Runs one step in the life of a pod.
///
/// # Errors
/// Outside a pod, or if the step fails.
pub(crate) fn kubernetes(asked: &Kubernetes, context: &Context) -> Result<Exit, Failure> {
    let pod = &asked.pod;
    let api = Api::of_pod(&asked.pod)?;
    match &asked.command {
        KubernetesCommand::Init { domain, file } => init(pod, &api, domain, file),
        KubernetesCommand::Sidecar { replicas, secrets } => sidecar(asked, &api, *replicas, secrets),
        KubernetesCommand::PreStop { replicas, revision } => {
            pre_stop(pod, revision.as_deref(), &api, *replicas, context)
        }
    }
    .map(|()| Exit::Done)
}

/// Bootstrap needs every founder to answer and to be empty. With all pods listed, one that has lost its volume
/// therefore cannot create a second cluster, however late DNS is.
fn init(pod: &Pod, api: &Api, domain: &str, file: &Path) -> Result<(), Failure> {
    let mut log = Log::default();
    let count = loop {
        match api.count() {
            Ok(count) => break count.max(pod.ordinal.saturating_add(1)),
            Err(failure) => log.problem(Err(failure)),
        }
        pause(PERIOD);
    };
    let names = (0..count).take(FOUNDERS_LIMIT).map(|ordinal| format!("{}-{ordinal}.{domain}", pod.set));
    // A JSON array of strings is valid TOML.
    let config = format!("founders = {}\n", names.collect::<serde_json::Value>());
    std::fs::write(file, config)
        .map_err(|error| Failure::usage(format!("cannot write {}: {error}", file.display())))
}

/// Only a signal ends the sidecar: if it exited, its pod would become unready.
fn sidecar(asked: &Kubernetes, api: &Api, replicas: u32, secrets: &[PathBuf]) -> Result<(), Failure> {
    let stop = stop_after_report()?;
    let mut secrets = Secrets::read(secrets);
    let mut scaler = Scaler::default();
    let mut log = Log::default();
    let mut scale = || {
        // A new context reads the key file again, which may have been rotated.
        let context = Context::try_from(asked.options.clone().over(Options::of_environment()?))?;
        let (mut connection, view) = survey(&context)?;
        // Read the count after the status. A pod that has just joined is then never taken for a surplus one.
        let target = Target { pod: &asked.pod, count: api.count()?, replicas };
        execute(scaler.steps(&view, target), api, &mut connection, &view, &context)
    };
    while !stop.load(Ordering::Relaxed) {
        secrets.reload_if_changed();
        // Pod 0 is the only one that stays at every count.
        if asked.pod.ordinal == 0 {
            log.problem(scale());
        }
        pause(PERIOD);
    }
    Ok(())
}

/// Giving up loses no data: the volume stays, and the sidecar starts the pod again if a group needs it.
fn pre_stop(
    pod: &Pod,
    revision: Option<&str>,
    api: &Api,
    replicas: u32,
    context: &Context,
) -> Result<(), Failure> {
    let mut timeout = Limit::of(SILENCE_MAX);
    let mut log = Log::default();
    let mut restart = Restart::default();
    loop {
        let may_stop = api.count().and_then(|count| {
            let target = Target { pod, count, replicas };
            if count == 0 {
                return Ok(true);
            }
            if target.is_surplus(pod.ordinal) {
                return drain(target, api, context, &mut log);
            }
            if let Some(own) = revision.filter(|own| !own.is_empty() && !restart.is_update) {
                restart.is_update = api.revision()?.is_some_and(|wanted| wanted != own);
            }
            Ok(restart.may_stop(&survey(context)?.1, target))
        });
        match may_stop {
            Ok(true) => return Ok(()),
            Ok(false) => timeout = Limit::of(SILENCE_MAX),
            // The release was uninstalled, along with the StatefulSet and this pod's rights.
            Err(failure) if failure.exit == Exit::Refused => {
                say(&failure.message);
                return Ok(());
            }
            Err(failure) if timeout.left().is_zero() => {
                return Err(failure.prefixed("stopping without a drain"));
            }
            Err(failure) => log.problem(Err(failure)),
        }
        pause(PERIOD);
    }
}

/// One round of a surplus pod's hook. Returns whether the daemon may stop.
fn drain(target: Target<'_>, api: &Api, context: &Context, log: &mut Log) -> Result<bool, Failure> {
    let pod = target.pod;
    let (mut connection, view) = survey(context)?;
    let own = view.members().find(|row| row.up && pod.ordinal_of(&row.name) == Some(pod.ordinal));
    let Some(node) = own.and_then(|row| row.node) else {
        return Err(Failure::new(Exit::Unreachable, "this pod's daemon is not a member of the cluster"));
    };
    // The sidecar of pod 0 sends the same requests, but that pod may be down.
    log.problem(execute(target.orders(&view), api, &mut connection, &view, context));
    let plans = ask::plans(&mut connection, view.admin_target());
    Ok(plans.is_ok_and(|plans| Goal::Empty(node, view.name_of(node)).left(&view, &plans).is_none()))
}

fn survey(context: &Context) -> Result<(Connection, View), Failure> {
    let mut connection = context.open_for_status()?;
    let view = look(&mut connection, STATUS_TIMEOUT).map_err(|error| {
        Failure::new(Exit::Unreachable, format!("no status from this pod's daemon: {error}"))
    })?;
    connection.set_timeout(context.timeout);
    Ok((connection, view))
}

/// Tries all steps, and returns the first failure. The next round derives what is left from the cluster's state.
fn execute(
    steps: Vec<Step>,
    api: &Api,
    connection: &mut Connection,
    view: &View,
    context: &Context,
) -> Result<(), Failure> {
    let mut result = Ok(());
    for step in steps {
        let what = step.describe(view);
        let done = match step {
            Step::Order(order) => {
                ask::order(connection, view.admin_target(), until_stopped(order, view), false)
                    .map(drop)
                    .map_err(|denial| denial.failure_of_order(context))
            }
            Step::Scale { from, to } => api.set_count(from, to),
        };
        result = result.and(done.inspect(|()| say(&what)).map_err(|failure| failure.prefixed(&what)));
    }
    result
}

/// Makes a drain end with its pod. A pod that returns must take replicas even while the pod that could keep it is down.
fn until_stopped(order: Order, view: &View) -> Order {
    match order {
        Order::Drain { node } if Levels::current(&view.base).has(Feature::LastingDrains) => {
            Order::Leave { node }
        }
        order => order,
    }
}

/// Reports a lasting problem once.
#[derive(Debug, Default)]
struct Log {
    last: Option<Failure>,
}

impl Log {
    fn problem(&mut self, result: Result<(), Failure>) {
        let problem = result.err();
        if let Some(failure) = problem.as_ref().filter(|_| problem != self.last) {
            say(&format!("still trying: {}", failure.message));
        }
        self.last = problem;
    }
}
