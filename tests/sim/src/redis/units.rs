//! Runs several commands atomically in a random form, and records the timing and outcome of such a call.

use haystack_resp::Reply;

use super::connection::{Connection, command, script, transaction, unexpected};
use super::ledger::WriteOutcome;
use super::replies::fate;
use crate::check::{Check, Violation, ensure};

/// Runs each argument as a command.
const RUN_ALL: &str = "local replies = {}
for at, line in ipairs(ARGV) do
    local words = {}
    for word in string.gmatch(line, '%S+') do words[#words + 1] = word end
    replies[at] = redis.pcall(unpack(words))
end
return replies";

/// What a client knows about one of its calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) start: u64,
    /// The time of the reply, or `u64::MAX` if the call may still take effect.
    pub(super) end: u64,
    pub(super) outcome: WriteOutcome,
}

impl Call {
    pub(super) const fn new(start: u64) -> Self {
        Self { start, end: u64::MAX, outcome: WriteOutcome::Unknown }
    }

    pub(super) fn finish(&mut self, now: u64, outcome: WriteOutcome) {
        if outcome != WriteOutcome::Unknown {
            self.end = now;
            self.outcome = outcome;
        }
    }

    pub(super) fn is_acknowledged(self) -> bool {
        self.outcome == WriteOutcome::Applied
    }

    pub(super) const fn precedes(self, other: Self) -> bool {
        self.end < other.start
    }

    /// Checks the outcome of a write against how often it took effect.
    pub(super) fn check_effects(self, write: &impl std::fmt::Debug, times: usize) -> Check {
        ensure!(
            self.outcome != WriteOutcome::Never || times == 0,
            Definite,
            "the failed {write:?} took effect"
        );
        ensure!(
            times == 1 || times == 0 && !self.is_acknowledged(),
            Once,
            "{write:?} took effect {times} times"
        );
        Ok(())
    }
}

/// Checks that no call took effect after one that started only when it had ended.
pub(super) fn check_real_time(what: &str, order: impl Iterator<Item = Call>) -> Check {
    let mut latest_start = 0;
    for call in order {
        ensure!(
            latest_start <= call.end,
            Linearizable,
            "in {what}, {call:?} follows a call from {latest_start}"
        );
        latest_start = latest_start.max(call.start);
    }
    Ok(())
}

/// Runs commands as a transaction, as a script that declares only some of its keys, or as a plain command. Returns the
/// outcome, and each command's reply if they ran.
pub(super) async fn run(
    io: &mut Connection,
    lines: &[String],
) -> Result<(WriteOutcome, Vec<Reply>), Violation> {
    let is_plain = lines.len() == 1 && io.dice.chance(700_000);
    let commands = if is_plain {
        vec![command(&lines[0])]
    } else if io.dice.coin() {
        transaction(lines.iter().cloned())
    } else {
        let has_key = |line: &&String| !line.starts_with("SELECT") && !line.starts_with("PUBLISH");
        let keys = lines
            .iter()
            .filter(has_key)
            .filter_map(|line| line.split(' ').find(|word| word.contains('/')).or(line.split(' ').nth(1)));
        let declared: Vec<String> = keys.filter(|_| io.dice.coin()).map(str::to_owned).collect();
        vec![[script("EVAL", RUN_ALL, &declared.len().to_string()), declared, lines.to_vec()].concat()]
    };
    let reply = io.ask(commands).await?;
    match (fate(&reply)?, reply) {
        (WriteOutcome::Applied, reply) if is_plain => Ok((WriteOutcome::Applied, vec![reply])),
        (WriteOutcome::Applied, Reply::Array(replies)) if replies.len() == lines.len() => {
            Ok((WriteOutcome::Applied, replies))
        }
        (WriteOutcome::Applied, reply) => Err(unexpected(&reply)),
        (outcome, _) => Ok((outcome, Vec::new())),
    }
}

/// Repeats an atomic read until it succeeds.
pub(super) async fn read(io: &mut Connection, lines: &[String]) -> Result<Vec<Reply>, Violation> {
    loop {
        if let (WriteOutcome::Applied, replies) = run(io, lines).await? {
            return Ok(replies);
        }
        io.think().await;
    }
}
