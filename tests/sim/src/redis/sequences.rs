//! The pipeline workload. Each connection writes ascending numbers to its own keys, which lie in several partitions.

use haystack_resp::Reply;

use super::call::WriteOutcome;
use super::connection::{Command, Connection, command, script};
use super::events::WATCHED;
use super::ledger::{Acknowledged, SEQUENCE_KEYS, SequenceRead, check_sequence_value};
use super::replies::{fate, number, numbers};
use crate::check::{Check, Violation};

const SWAP: &str = "return redis.call('GETSET', KEYS[1], ARGV[1])";

/// The ways to write a number.
#[derive(Clone, Copy)]
enum Form {
    Set,
    Script,
    Swap,
    IfPresent,
    IfAbsent,
}

impl Form {
    const ALL: [Self; 5] = [Self::Set, Self::Script, Self::Swap, Self::IfPresent, Self::IfAbsent];

    fn command(self, key: &str, value: usize) -> Command {
        match self {
            Self::Set => command(&format!("SET {key} {value}")),
            Self::Script => script("EVAL", SWAP, &format!("1 {key} {value}")),
            Self::Swap => command(&format!("GETSET {key} {value}")),
            Self::IfPresent => command(&format!("SET {key} {value} XX GET")),
            Self::IfAbsent => command(&format!("SET {key} {value} NX GET")),
        }
    }

    /// The write's outcome, and the key's previous value if the reply has it.
    fn outcome(self, reply: &Reply) -> Result<(WriteOutcome, Option<i64>), Violation> {
        let outcome = fate(reply)?;
        if outcome != WriteOutcome::Applied || matches!(self, Self::Set) {
            return Ok((outcome, None));
        }
        let previous = number(reply)?;
        let is_skipped = matches!((self, previous), (Self::IfPresent, 0) | (Self::IfAbsent, 1..));
        Ok((if is_skipped { WriteOutcome::Never } else { outcome }, Some(previous)))
    }
}

/// Every second sequence has two watched keys. Every third has a hash tag, which keeps its keys in one partition.
fn key_name(sequence: usize, key: usize) -> String {
    let prefix = if sequence.is_multiple_of(2) && key < 2 { WATCHED } else { "" };
    if sequence.is_multiple_of(3) {
        format!("{prefix}o/{{{sequence}}}/{key}")
    } else {
        format!("{prefix}o/{sequence}/{key}")
    }
}

pub(super) fn keys(sequence: usize) -> String {
    (0..SEQUENCE_KEYS).map(|key| key_name(sequence, key)).collect::<Vec<_>>().join(" ")
}

/// Sends a pipeline that continues the sequence and then reads its keys.
pub(super) async fn extend(io: &mut Connection, sequence: usize) -> Check {
    let first = io.ledger().sequences[sequence].len();
    let sent = io.now();
    let len = if io.dice.chance(20_000) {
        io.dice.range(1, io.settings.pipeline_max)
    } else {
        io.dice.magnitude(1, 16)
    };
    let after = first + len as usize;
    let forms = &Form::ALL[..=io.dice.index(Form::ALL.len())];
    let mut commands = Vec::new();
    let mut writes = Vec::new();
    for at in first..after {
        let key = io.dice.index(SEQUENCE_KEYS);
        let form = forms[io.dice.index(forms.len())];
        io.ledger().sequences[sequence].push((key, WriteOutcome::Unknown));
        commands.push(form.command(&key_name(sequence, key), at + 1));
        writes.push((at, key, form));
    }
    commands.push(command(&format!("MGET {}", keys(sequence))));
    let replies = io.pipeline(commands).await?;
    let mut ledger = io.ledger();
    for ((at, key, form), reply) in writes.into_iter().zip(&replies) {
        let (outcome, previous) = form.outcome(reply)?;
        ledger.sequences[sequence][at].1 = outcome;
        if let Some(previous) = previous {
            let reader = format_args!("write {} of sequence {sequence}", at + 1);
            check_sequence_value(reader, &ledger.sequences[sequence][..at], key, previous as usize)?;
        }
        if outcome == WriteOutcome::Applied {
            ledger.acknowledged.push(Acknowledged {
                key: key_name(sequence, key),
                size: at as i64 + 1,
                sent,
            });
        }
    }
    ledger.looks.extend(numbers(&replies[after - first])?.map(|values| SequenceRead {
        sequence,
        after,
        values,
    }));
    Ok(())
}
