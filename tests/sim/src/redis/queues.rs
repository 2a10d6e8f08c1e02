//! Job queues with blocking pops and moves. A job may be lost, repeated or overtaken only in the cases that
//! docs/reference/redis-blocking.md lists.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use haystack_resp::Reply;

use super::Gateways;
use super::connection::{Connection, Socket, command, transaction, unexpected};
use super::ledger::WriteOutcome;
use super::replies::{fate, ids, number};
use super::units::{self, Call, check_real_time};
use crate::check::{Check, Violation, ensure};
use crate::scenario::SECONDS;

/// The time within which a healed cluster must put back undelivered jobs.
const RETURN_WITHIN: u64 = 30 * SECONDS;

/// The queues that one kind of consumer reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Lists,
    /// A job's score is its ID.
    SortedSet,
    /// A list whose jobs are moved to the list `done`.
    Moves,
}

const QUEUES: [(&str, Source); 4] =
    [("high", Source::Lists), ("low", Source::Lists), ("ranked", Source::SortedSet), ("todo", Source::Moves)];
/// The index of the queue that is sometimes deleted.
const PURGED: usize = 1;

#[derive(Debug)]
struct Job {
    /// An index into [`QUEUES`].
    queue: usize,
    push: Call,
    /// The pops that returned the job, in the order of their replies.
    pops: Vec<usize>,
}

#[derive(Debug)]
struct Pop {
    source: Source,
    call: Call,
    /// The most jobs that the pop takes.
    count: usize,
    /// When the reply arrived, even if it was `UNCERTAIN`.
    answered: Option<u64>,
    /// How long the pop may run on at an executor or in the bulk lane after its connection has closed.
    grace: u64,
    /// Whether the client lived to send another command.
    is_confirmed: bool,
    socket: Rc<RefCell<Socket>>,
    gateway: Weak<()>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    jobs: Vec<Job>,
    pops: Vec<Pop>,
    /// The deletions of [`PURGED`].
    purges: Vec<Call>,
}

pub(super) async fn produce(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    while io.think().await {
        if io.settings.redelivers && io.dice.chance(50_000) {
            purge(&mut io, prefix).await?;
        }
        let first = io.ledger().queues.jobs.len();
        let mut commands = Vec::new();
        for id in first..first + if io.dice.chance(150_000) { 4 } else { 1 } {
            let queue = io.dice.index(QUEUES.len());
            io.ledger().queues.jobs.push(Job { queue, push: Call::new(io.now()), pops: Vec::new() });
            commands.push(command(&match QUEUES[queue] {
                (name, Source::SortedSet) => format!("ZADD {prefix}{name} {id} {id}"),
                (name, _) => format!("RPUSH {prefix}{name} {id}"),
            }));
        }
        for (id, reply) in (first..).zip(io.pipeline(commands).await?) {
            io.ledger().queues.jobs[id].push.finish(io.now(), fate(&reply)?);
        }
    }
    Ok(())
}

async fn purge(io: &mut Connection, prefix: &str) -> Check {
    let key = format!("{prefix}{}", QUEUES[PURGED].0);
    let commands = match io.dice.below(3) {
        0 => vec![command(&format!("DEL {key}"))],
        1 => vec![command(&format!("UNLINK {prefix}absent {key}"))],
        _ => transaction([format!("LLEN {key}"), format!("DEL {key}")]),
    };
    let id = io.ledger().queues.purges.len();
    io.ledger().queues.purges.push(Call::new(io.now()));
    let reply = io.ask(commands).await?;
    io.ledger().queues.purges[id].finish(io.now(), fate(&reply)?);
    Ok(())
}

pub(super) async fn consume(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    let mut is_active = io.think().await;
    while is_active {
        let id = pop(&mut io, prefix).await?;
        is_active = io.think().await;
        io.ledger().queues.pops[id].is_confirmed = true;
    }
    io.ask(vec![command("PING")]).await.map(drop)
}

/// Sends a pop, records it, and returns its ID.
async fn pop(io: &mut Connection, prefix: &str) -> Result<usize, Violation> {
    let timeout = io.dice.magnitude(5, 2_000) as f64 / 1_000.0;
    let (source, count, line) = match io.dice.below(7) {
        0 | 1 => (Source::Lists, 1, format!("BLPOP {prefix}high {prefix}low {timeout}")),
        2 => (Source::Lists, 3, format!("BLMPOP {timeout} 2 {prefix}low {prefix}high LEFT COUNT 3")),
        3 | 4 => (Source::SortedSet, 1, format!("BZPOPMIN {prefix}ranked {timeout}")),
        5 => (Source::Moves, 1, format!("BLMOVE {prefix}todo {prefix}done LEFT RIGHT {timeout}")),
        _ => (Source::Moves, 1, format!("LMOVE {prefix}todo {prefix}done LEFT RIGHT")),
    };
    let id = io.ledger().queues.pops.len();
    let call = Call::new(io.now());
    let socket = Rc::clone(&io.socket);
    let gateway = io.gateway.clone();
    let grace = io.settings.timeout.as_nanos() as u64;
    io.ledger().queues.pops.push(Pop {
        source,
        call,
        count,
        answered: None,
        grace,
        is_confirmed: false,
        socket,
        gateway,
    });

    let reply = io.ask(vec![command(&line)]).await?;
    let jobs = match &reply {
        Reply::Bulk(_) => vec![number(&reply)? as usize],
        Reply::Array(items) if count == 1 => vec![number(&items[1])? as usize],
        Reply::Array(items) => ids(&items[1])?,
        _ => Vec::new(),
    };
    let mut ledger = io.ledger();
    ledger.queues.pops[id].call.finish(io.now(), fate(&reply)?);
    ledger.queues.pops[id].answered = Some(io.now());
    for job in jobs {
        let job = ledger.queues.jobs.get_mut(job).filter(|job| QUEUES[job.queue].1 == source);
        let pops = &mut job.ok_or_else(|| unexpected(&reply))?.pops;
        let name = if pops.is_empty() { "jobs_delivered" } else { "jobs_redelivered" };
        pops.push(id);
        ledger.count(name);
    }
    Ok(id)
}

/// Reads the queues until all undelivered jobs are back, and checks the history.
pub(super) async fn audit(mut io: Connection) -> Check {
    let prefix = io.enter_key_space().await?;
    let reads = [("L", "done"), ("L", "todo"), ("L", "high"), ("L", "low"), ("Z", "ranked")];
    let lines = reads.map(|(kind, name)| format!("{kind}RANGE {prefix}{name} 0 -1"));
    let until = io.now() + RETURN_WITHIN;
    loop {
        let stored: Vec<_> = units::read(&mut io, &lines).await?.iter().map(ids).collect::<Result<_, _>>()?;
        let waiting = stored[1..].concat();
        let losses = io.ledger().queues.check_losses(&io.settings, &waiting);
        if losses.is_ok() || until <= io.now() {
            let history = &io.ledger().queues;
            history.check_moves(&stored[0], &stored[1])?;
            history.check_purges(&waiting)?;
            history.check_duplicates(&io.settings, &waiting)?;
            return losses.and_then(|()| history.check_order(&io.settings, &waiting));
        }
        io.sleep(SECONDS).await;
    }
}

impl Pop {
    /// Whether the pop may have taken a job that its client never saw.
    fn may_have_taken(&self, job: &Job) -> bool {
        let abandoned = self.socket.borrow().closed.map(|closed| closed + self.grace);
        self.call.outcome == WriteOutcome::Unknown
            && self.source == QUEUES[job.queue].1
            && self.answered.or(abandoned).is_none_or(|end| job.push.start <= end)
    }
}

impl History {
    fn jobs_of(&self, source: Source) -> impl Iterator<Item = (usize, &Job)> {
        self.jobs.iter().enumerate().filter(move |(_, job)| QUEUES[job.queue].1 == source)
    }

    /// Moves lose nothing, so the two lists together hold every job in order.
    fn check_moves(&self, done: &[usize], todo: &[usize]) -> Check {
        let all = [done, todo].concat();
        for (id, job) in self.jobs_of(Source::Moves) {
            job.push.check_effects(job, all.iter().filter(|stored| **stored == id).count())?;
        }
        let unreported = done.iter().filter(|id| self.jobs[**id].pops.is_empty());
        self.explain("moved", unreported.copied(), |_| true)?;
        check_real_time("the moved jobs", all.iter().map(|id| self.jobs[*id].push))
    }

    fn may_be_purged(&self, job: &Job) -> bool {
        job.queue == PURGED
            && self
                .purges
                .iter()
                .any(|purge| purge.outcome != WriteOutcome::Never && !purge.precedes(job.push))
    }

    /// Checks that no job has outlived a deletion of its queue, even if it was claimed then.
    fn check_purges(&self, waiting: &[usize]) -> Check {
        for (id, job) in self.jobs.iter().enumerate().filter(|(_, job)| job.queue == PURGED) {
            for purge in
                self.purges.iter().filter(|purge| purge.is_acknowledged() && job.push.precedes(**purge))
            {
                let is_back =
                    waiting.contains(&id) || job.pops.iter().any(|pop| purge.precedes(self.pops[*pop].call));
                ensure!(!is_back, Queue, "job {id} outlived the deletion {purge:?}: {job:?}");
            }
        }
        Ok(())
    }

    fn check_losses(&self, settings: &Gateways, waiting: &[usize]) -> Check {
        let is_delivered =
            |job: &Job| job.pops.iter().any(|id| self.pops[*id].is_confirmed || !settings.redelivers);
        let jobs = self.jobs_of(Source::Lists).chain(self.jobs_of(Source::SortedSet));
        let lost = jobs
            .filter(|(_, job)| !self.may_be_purged(job))
            .filter(|(id, job)| job.push.is_acknowledged() && !is_delivered(job) && !waiting.contains(id));
        self.explain("lost", lost.map(|(id, _)| id), |pop| {
            !settings.redelivers && (pop.gateway.strong_count() == 0 || settings.forgets_outcomes)
        })
    }

    /// Checks that the eligible pops of unknown outcome can account for all these jobs.
    fn explain(
        &self,
        fate: &str,
        jobs: impl Iterator<Item = usize>,
        is_eligible: impl Fn(&Pop) -> bool,
    ) -> Check {
        let mut room: Vec<_> =
            self.pops.iter().filter(|pop| is_eligible(pop)).map(|pop| (pop, pop.count)).collect();
        let mut jobs: Vec<usize> = jobs.collect();
        jobs.sort_unstable();
        // A pop that can account for a job can also account for any older one, so the newest job chooses first.
        for (id, job) in jobs.into_iter().rev().map(|id| (id, &self.jobs[id])) {
            let found = room.iter_mut().find(|(pop, room)| *room > 0 && pop.may_have_taken(job));
            ensure!(
                found.is_some(),
                Queue,
                "job {id} was {fate}, and no interrupted pop explains that: {job:?}"
            );
            found.into_iter().for_each(|(_, room)| *room -= 1);
        }
        Ok(())
    }

    fn check_duplicates(&self, settings: &Gateways, waiting: &[usize]) -> Check {
        for (id, job) in self.jobs.iter().enumerate() {
            let stored = waiting.iter().filter(|waiting| **waiting == id).count();
            let times = stored + job.pops.len();
            ensure!(
                times == 0 || job.push.outcome != WriteOutcome::Never,
                Definite,
                "the failed job {id} exists"
            );
            let may_repeat =
                settings.redelivers && settings.has_faults && QUEUES[job.queue].1 != Source::Moves;
            ensure!(times <= 1 || may_repeat && stored <= 1, Queue, "job {id} exists {times} times: {job:?}");
        }
        Ok(())
    }

    /// Checks that no pop skipped an older job, unless that job may have been on its way back to the queue.
    fn check_order(&self, settings: &Gateways, waiting: &[usize]) -> Check {
        // A gateway requeues the claims of a pop whose outcome is forgotten, without telling the client.
        if settings.redelivers && settings.forgets_outcomes {
            return Ok(());
        }
        let pops = |job: &Job| job.pops.iter().map(|id| self.pops[*id].call).collect::<Vec<_>>();
        let delivered: Vec<_> = self.jobs.iter().filter_map(|job| Some((job, *pops(job).first()?))).collect();
        for (id, job) in
            self.jobs.iter().enumerate().filter(|(id, job)| !job.pops.is_empty() || waiting.contains(id))
        {
            let interrupted = self.pops.iter().filter(|pop| pop.may_have_taken(job)).map(|pop| pop.call);
            let queued_until = interrupted.chain(pops(job)).map(|pop| pop.start).min().unwrap_or(u64::MAX);
            let overtaker = delivered.iter().find(|(later, pop)| {
                later.queue == job.queue && job.push.precedes(later.push) && pop.end < queued_until
            });
            ensure!(overtaker.is_none(), Queue, "{overtaker:?} overtook job {id}: {job:?}");
        }
        Ok(())
    }
}
