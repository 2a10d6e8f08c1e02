//! The questions that this gateway asks other daemons, and those that it answers for its own.

use haystack_wire::Instant;
use haystack_wire::message::inspection::{Activity, Control, Findings, PortQuestion, Share};

use super::Gateway;
use crate::connections::admin::{Announcement, ThisDaemon, sees_clients};
use crate::connections::clients::{Effects, POLL_PERIOD};
use crate::connections::connection::Awaited;
use crate::connections::failover::failover_reply;
use crate::connections::shared::Shared;
use crate::connections::statistics::anonymize;
use crate::connections::work::Form;
use crate::execution::backend::Failure;

/// The size at which an answer is continued in another one.
const PAGE_BYTES: usize = 256 << 10;
/// Another daemon may use the timeout divided by this for each of its answers.
const TIMEOUT_SHARE: u32 = 3;

/// An answer to another daemon, which must not overtake the effects of its question.
#[derive(Debug)]
pub struct PendingFindings {
    findings: Findings,
    effects: Effects,
    until: Instant,
}

impl PendingFindings {
    /// When to ask again, or `None` if it is time to [finish](Self::finish).
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        (now < self.until && self.effects.is_pending()).then(|| now + POLL_PERIOD)
    }

    /// The answer to send. There is none for unconfirmed effects, so that the asker counts this daemon as silent.
    pub fn finish(self) -> Option<Findings> {
        let is_confirmed = self.effects.unconfirmed() == 0;
        let findings =
            if self.effects.has_missed() { Findings::Share(Share::default()) } else { self.findings };
        is_confirmed.then_some(findings)
    }
}

impl Gateway {
    /// Answers a question to this daemon's Redis port. The node has checked the client's right to ask it.
    pub fn inspect(&mut self, question: &PortQuestion, is_admin: bool) -> PendingFindings {
        let Shared { now, ref pool, .. } = self.shared;
        let mut effects = Effects::default();
        let findings = match question {
            PortQuestion::Activity => {
                let mut slow = pool.slow_log.slowest(self.shared.unix_ms / 1000);
                let gateways = pool.native_ids.read().clone();
                slow.iter_mut().filter(|_| !is_admin).for_each(anonymize);
                let mut recent = pool.recent.write();
                let keys = recent.keys(now);
                let clients = is_admin.then(|| recent.clients(now));
                Findings::Activity(Box::new(Activity { keys, clients, slow, gateways }))
            }
            PortQuestion::Control(Control::CountLogins) => {
                Findings::Share(self.shared.clients.count_passwords())
            }
            PortQuestion::Control(control) if let Some(announcement) = Announcement::of(control) => {
                announcement.apply(now, &pool.scripts, &self.shared.backend.audience);
                Findings::Share(Share::default())
            }
            PortQuestion::Command(command) => {
                let mut daemon = ThisDaemon::new(now, &mut self.shared.clients, pool);
                let share = daemon.share(command, PAGE_BYTES);
                effects = daemon.effects;
                share.map_or(Findings::Absent, Findings::Share)
            }
            PortQuestion::Control(_) => Findings::Absent,
        };
        PendingFindings { findings, effects, until: now + self.shared.config.timeout / TIMEOUT_SHARE }
    }

    #[cold]
    pub(super) fn run_surveys(&mut self, now: Instant) {
        let nodes = self.shared.cluster.surveyed_nodes(&self.shared.backend);
        let timeout = self.shared.config.timeout / TIMEOUT_SHARE;
        while let Some((ids, total)) = self.shared.surveys.poll(&mut self.shared.backend, &nodes, timeout) {
            // The callers of a round share its reply, except that only administrators see other users' clients.
            let mut replies = [None, None];
            let have_all_answered = total.as_ref().is_some_and(|it| it.silent == 0);
            for id in ids {
                self.update(id, |connection, shared| {
                    let awaited = connection.awaited.take();
                    if let Some(Awaited::Ping(node)) = awaited {
                        let listener = connection.listener.get_or_insert_default();
                        listener.handle_ping(&shared.sentinel, node, have_all_answered);
                    } else if let Some(Awaited::Announcement { announcement, is_news }) = awaited {
                        connection.end_announcement(
                            &shared.pool,
                            announcement,
                            have_all_answered || !is_news,
                        );
                    } else if let Some(Awaited::Failover) = awaited {
                        connection.reply(&failover_reply(total.as_ref()));
                    } else if let Some(Awaited::Survey(command)) = awaited {
                        // Otherwise one silent daemon would fill the slow log with the commands that read it.
                        connection.running.time_from(now);
                        let Some(total) = &total else {
                            let failure = Failure::timeout("other daemons are slow to answer");
                            return connection.fail(shared, &Form::Single, &failure);
                        };
                        let shows_clients = sees_clients(&connection.session, &command);
                        // A command with effects names its caller, and so has its round to itself.
                        let mut daemon = ThisDaemon::new(now, &mut shared.clients, &shared.pool);
                        let reply = replies[usize::from(shows_clients)].get_or_insert_with(|| {
                            daemon
                                .conclude(&command, total.clone(), shows_clients)
                                .unwrap_or_else(|error| error)
                        });
                        connection.session.set_effects(daemon.effects);
                        if connection.session.effects.is_empty() {
                            connection.reply(reply);
                        } else {
                            connection.reply_when_confirmed(shared, reply.clone());
                        }
                    }
                });
            }
        }
    }
}
