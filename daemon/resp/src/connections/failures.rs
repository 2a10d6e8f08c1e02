//! Answers failed commands so that no client library repeats a write or misreads the error
//! (docs/reference/redis.md#failures).

use super::awaited::Form;
use super::connection::Connection;
use super::refusals::Refused;
use super::shared::{Port, Shared};
use crate::execution::backend::Failure;
use crate::execution::unit::Step;
use crate::protocol::limit::LimitError;
use crate::protocol::reply::{Protocol, Reply};

/// A pipeline counts as complete once the client has been silent for the timeout divided by this.
const SILENCE_SHARE: u32 = 2;
/// Each command that uses up its time delays the rest of its pipeline, so only this many may.
const STALLS_MAX: u8 = 4;

impl Connection {
    /// Answers the running commands with an error, or closes the connection if the client had better try another daemon.
    pub(super) fn fail(&mut self, shared: &mut Shared, form: &Form, failure: &Failure) {
        self.arrival.active_at = shared.now;
        match failure {
            Failure::Uncertain(_) => self.arrival.begin_work(true),
            Failure::Refused(_) | Failure::Skipped => {}
            _ if self.has_closed() => {}
            // Libraries reconnect after a close, whereas an error ends some workers.
            _ if shared.is_leaving() && self.may_close_unanswered(shared) => {
                shared.stats.unavailable += 1;
                return self.close(None);
            }
            _ if shared.contact.withdrawn_at.is_some() => {
                return self.answer_failure(shared, form, &Failure::isolated());
            }
            _ => {}
        }
        self.answer_failure(shared, form, failure);
    }

    /// Whether the commands behind a failed one may still run, because only some partitions are down.
    fn may_go_on(&mut self, shared: &Shared) -> bool {
        let timeout = shared.config.timeout;
        self.arrival.stalls += u8::from(self.started < shared.now);
        let may_go_on = shared.contact.is_partial(shared.now, &shared.backend)
            && !shared.is_leaving()
            && self.arrival.stalls <= STALLS_MAX
            && !self.session.library.may_be_out_of_time(timeout, self.arrival.sent_at, shared.now)
            && !shared.backend.mutation.is("LossFailsPipeline");
        if !may_go_on {
            self.arrival.stalls = 0;
        }
        may_go_on
    }

    /// Whether to report an outage as `LOADING`. The library may then resend its pipeline, so that must be one command or
    /// transaction.
    fn reports_loading(&self, shared: &Shared) -> bool {
        let health = &shared.backend.health;
        self.session.library.recovers_from_loading
            && self.session.port == Port::Standalone
            && (health.is_out_of_touch || health.has_recent_failure(shared.now))
            && (self.is_lone_command() || self.session.exec.is_some() && self.input.is_empty())
            && !self.arrival.may_have_written()
            && !self.has_closed()
    }

    fn answer_failure(&mut self, shared: &mut Shared, form: &Form, failure: &Failure) {
        let goes_on = !matches!(failure, Failure::Refused(_) | Failure::Skipped) && self.may_go_on(shared);
        let count = if let Form::Run(count) = form { *count } else { 1 };
        // A commit may have ended before any step that can miss data, so its ticket says nothing from there on.
        let covered = (0..count).take_while(|at| !self.run.get(*at).is_some_and(Step::may_miss)).count();
        for at in 0..count {
            let reply = match failure {
                Failure::Refused(error) if error.is_of_lane() => {
                    error.limit.error([&error.text, shared.upgrade_advice()].concat())
                }
                Failure::Refused(_) => failure.reply(),
                Failure::Uncertain(_) => {
                    shared.stats.uncertain += 1;
                    // A shared ticket cannot tell a conditional command whether its own condition held.
                    let has_ticket =
                        count == 1 || at < covered && self.run.get(at).is_some_and(Step::is_unconditional);
                    match failure {
                        Failure::Uncertain(Some(doubt)) if has_ticket && shared.contact.is_silent() => {
                            // The client is about to move to another daemon.
                            doubt
                                .reply(&format!("{}, once it serves again,", self.session.client.addresses.0))
                        }
                        _ if has_ticket => failure.reply(),
                        _ => Failure::Uncertain(None).reply(),
                    }
                }
                _ if self.reports_loading(shared) => {
                    shared.stats.unavailable += 1;
                    // The close keeps a late part of the pipeline from running twice.
                    return self.close(Some(failure.reply_as("LOADING TRYAGAIN")));
                }
                _ if self.is_resend_unsafe(shared, goes_on) => {
                    shared.stats.uncertain += 1;
                    failure.reply_as(
                        "UNCERTAIN do not resend the whole pipeline, but check each command's reply;",
                    )
                }
                _ => {
                    shared.stats.unavailable += 1;
                    match failure.reply_as(self.no_effect_code()) {
                        // phpredis shows the application only one error for a whole pipeline.
                        Reply::Error(text)
                            if self.arrival.has_replies
                                && self.session.exec.is_none()
                                && self.may_be_phpredis() =>
                        {
                            Reply::error(format!("{text}. Earlier commands may have been applied"))
                        }
                        reply => reply,
                    }
                }
            };
            self.reply(&self.shape(reply));
        }
        match form {
            Form::Run(_) => self.run.remove(count),
            Form::Watch => self.session.break_watches(),
            Form::Lookup(..) if self.session.is_in_transaction() => drop(self.session.end_transaction()),
            _ => {}
        }
        match failure {
            Failure::Refused(_) | Failure::Skipped => return,
            Failure::Unsettled => self.doubts.blocks_scripts = true,
            Failure::Uncertain(doubt) => self.doubts.add(doubt.clone()),
            _ => {}
        }
        if shared.is_leaving() && !self.has_closed() && self.may_close_unanswered(shared) {
            self.close(None);
        } else if !goes_on {
            self.input.refuse_pipeline();
            self.answer_failure(shared, &Form::Run(self.run.len()), &Failure::Skipped);
        }
    }

    #[cold]
    pub(super) fn note_refusal(&self, error: &LimitError) {
        let refused = Refused {
            error: error.clone(),
            client: self.session.client.addresses.1,
            command: self.running.name(),
        };
        self.command_stats.refusals.write().note(refused);
    }

    /// go-redis resends a whole pipeline whose first reply is `TRYAGAIN`. That is safe only if all of the pipeline has
    /// arrived and is refused, because the gateway cannot tell a late part of it from new commands.
    fn is_resend_unsafe(&self, shared: &Shared, goes_on: bool) -> bool {
        let library = self.session.library;
        let may_be_pipeline = library.retries_pipelines && !(library.is_unnamed && self.is_lone_command());
        let is_first = !self.arrival.has_replies && self.session.exec.is_none();
        let is_complete = self.arrival.is_silent_for(shared.config.timeout / SILENCE_SHARE, shared.now);
        may_be_pipeline
            && is_first
            && (!is_complete || goes_on && !self.is_lone_command())
            && !shared.has_stopped()
    }

    fn may_be_phpredis(&self) -> bool {
        self.session.library.is_unnamed && self.session.protocol == Protocol::V2
    }

    /// The start of the error for a command that had no effect.
    fn no_effect_code(&self) -> &'static str {
        match (self.session.port, self.session.exec) {
            // After `TRYAGAIN`, cluster clients resend a transaction without the `WATCH` that guarded it.
            (Port::Cluster, Some(exec)) if exec.is_watched => {
                "EXECABORT Transaction discarded because of: TRYAGAIN"
            }
            // The cluster client of phpredis reports any other error as a missing key. It sends no pipelines.
            (Port::Cluster, None) if self.may_be_phpredis() && self.is_lone_command() => "CLUSTERDOWN",
            _ => "TRYAGAIN",
        }
    }

    /// If `EXEC` returns an error, phpredis 6 reports a `WATCH` conflict, and phpredis 5 waits for more replies. Both
    /// raise an exception for errors within an array, except for those that begin with `ERR`. Other libraries get the
    /// plain error, since some of them raise nothing for an array.
    fn shape(&self, error: Reply) -> Reply {
        let (exec, text) = match (self.session.exec, &error) {
            (Some(exec), Reply::Error(text)) => (exec, &**text),
            (Some(exec), Reply::Refused(refusal)) => (exec, &*refusal.text),
            _ => return error,
        };
        let is_misread = match text.split(' ').next() {
            Some("ERR") => false,
            Some("OOM") => exec.is_watched,
            // phpredis waits for each `QUEUED` before it sends `EXEC`.
            _ => exec.is_watched || self.is_lone_command(),
        };
        if is_misread && exec.commands > 0 && self.session.port == Port::Standalone && self.may_be_phpredis()
        {
            if let Reply::Refused(refusal) = &error {
                self.note_refusal(refusal);
            }
            Reply::Array(vec![error; exec.commands])
        } else {
            error
        }
    }
}
