//! Runs several commands atomically in a random form.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Connection, command, script, transaction};
use super::replies::{fate, unexpected};
use crate::check::Violation;

/// Runs each argument as a command.
const RUN_ALL: &str = "local replies = {}
for at, line in ipairs(ARGV) do
    local words = {}
    for word in string.gmatch(line, '%S+') do words[#words + 1] = word end
    replies[at] = redis.pcall(unpack(words))
end
return replies";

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
