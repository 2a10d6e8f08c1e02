//! How a command of a [family](super::families) is defined: one row in its file's table, and one function.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{End, Index, Select};

use super::context::{Context, integer};
use super::view::{Need, View};
use crate::protocol::reply::Reply;

/// Checks the arguments, and runs the command on a view. It may be called several times, and must change nothing before
/// it returns an error.
pub(crate) type Run = fn(&Request, &mut View) -> Result<Reply, Reply>;

/// The rights that a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// The reply may have counts, but no stored data.
    Write,
    ReadWrite,
}

/// Which words of a request are keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys {
    /// The words from the first position to the second, which counts from the end if it is negative.
    Between(usize, isize),
    /// The words after a count at this position.
    Counted(usize),
    /// The first argument, and the words after a count in the second.
    DestinationAndCounted,
    /// The words that this function finds.
    Found(fn(&[Bytes]) -> Range<usize>),
    /// The first argument, and the words that `named` finds. The command may also read any key that starts with one of
    /// the `prefixes`.
    FirstAndOptions { named: fn(&[Bytes]) -> Range<usize>, prefixes: fn(&[Bytes]) -> Vec<&[u8]> },
}

/// What to read of a command's keys before it first runs. A wrong choice only costs time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prefetch {
    /// Only the type, the length and the metadata.
    Head,
    /// The value of a string.
    Value,
    /// The rows of the fields or members that follow the key, at this distance from each other.
    Names(usize),
    /// The rows of the members in the pairs of score and member that end the request.
    Members,
    /// The first or the last element.
    End(End),
    /// All of a small collection, and the ends of a longer list.
    Preview,
}

#[derive(Debug)]
pub(crate) struct Definition {
    pub(crate) name: &'static str,
    /// The exact number of words in a request. If negative, its absolute value is the minimum number.
    pub(crate) arity: i32,
    pub(crate) access: Access,
    pub(crate) keys: Keys,
    pub(crate) prefetch: Prefetch,
    run: Run,
}

impl PartialEq for Definition {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Definition {}

/// Defines a command whose only key is its first argument.
pub(crate) const fn command(
    name: &'static str,
    arity: i32,
    access: Access,
    prefetch: Prefetch,
    run: Run,
) -> Definition {
    Definition { name, arity, access, keys: Keys::Between(1, 1), prefetch, run }
}

impl Definition {
    pub(crate) const fn with_keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }
}

impl Keys {
    /// The positions of the keys, in two runs. An invalid count covers no keys.
    pub(crate) fn positions(self, words: &[Bytes]) -> [Range<usize>; 2] {
        let counted = |at: usize| {
            let count = parse_number(&words[at]).and_then(|count| usize::try_from(count).ok());
            at + 1..at + 1 + count.filter(|count| *count < words.len() - at).unwrap_or(0)
        };
        match self {
            Self::Between(first, last @ 0..) => [first..last.unsigned_abs() + 1, 0..0],
            Self::Between(first, last) => [first..words.len() + 1 - last.unsigned_abs(), 0..0],
            Self::Counted(at) => [counted(at), 0..0],
            Self::DestinationAndCounted => [1..2, counted(2)],
            Self::Found(find) => [find(words), 0..0],
            Self::FirstAndOptions { named, .. } => [1..2, named(words)],
        }
    }
}

/// A step of the gateway itself, which needs more input than a command's words. The rules of [`Run`] apply.
pub(crate) trait Internal: std::fmt::Debug + Send + Sync {
    fn run(&self, view: &mut View) -> Result<Reply, Reply>;

    /// Adds rows to those that the step's definition prefetches.
    fn prefetch(&self, _: &mut Need) {}

    /// The client's command that the step runs, if any. Only such a step causes keyspace notifications.
    fn command(&self) -> Option<&Request> {
        None
    }
}

/// A command with the right number of arguments.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) definition: &'static Definition,
    /// The words as the client sent them, starting with the command's name.
    pub(crate) words: Vec<Bytes>,
    /// The stored keys, in the order of the words.
    pub(crate) keys: Vec<Bytes>,
    pub(crate) context: Context,
    /// The step that runs instead of the definition's function.
    internal: Option<Box<dyn Internal>>,
}

impl Request {
    pub(crate) fn new(definition: &'static Definition, words: &[Bytes], context: Context) -> Self {
        let positions = definition.keys.positions(words).into_iter().flatten();
        let keys = positions.map(|at| context.database.key(&words[at])).collect();
        Self { definition, words: words.to_vec(), keys, context, internal: None }
    }

    /// An internal step with the rights and the prefetching of `definition`.
    pub(super) fn internal(
        definition: &'static Definition,
        keys: Vec<Bytes>,
        context: Context,
        step: impl Internal + 'static,
    ) -> Self {
        Self { definition, words: Vec::new(), keys, context, internal: Some(Box::new(step)) }
    }

    /// The client's command that this request runs, if any.
    pub(super) fn command(&self) -> Option<&Self> {
        self.internal.as_ref().map_or(Some(self), |step| step.command())
    }

    /// The stored key that the word at this position names.
    pub(crate) fn key(&self, at: usize) -> Bytes {
        self.context.database.key(&self.words[at])
    }

    pub(crate) fn integer(&self, at: usize) -> Result<i64, Reply> {
        integer(&self.words[at])
    }

    pub(crate) fn run(&self, view: &mut View) -> Result<Reply, Reply> {
        if let Some(step) = &self.internal {
            return step.run(view);
        }
        if self.definition.access != Access::Read {
            self.words.iter().try_for_each(|word| self.context.check_value(word.len()))?;
        }
        (self.definition.run)(self, view)
    }

    /// Adds the rows that the command will probably read from one of its keys.
    pub(crate) fn prefetch(&self, need: &mut Need) {
        self.internal.iter().for_each(|step| step.prefetch(need));
        let by_name =
            |name: &Bytes| need.select(Select::Row { index: Index::Names, subkey: names::subkey(name) }, 0);
        match self.definition.prefetch {
            Prefetch::Head | Prefetch::Value => {}
            Prefetch::Names(step) => {
                self.words.iter().skip(1 + self.keys.len()).step_by(step).for_each(by_name)
            }
            Prefetch::Members => self.words.iter().skip(3).rev().step_by(2).for_each(by_name),
            Prefetch::End(from) => {
                need.select(Select::Range { index: Index::Order, from, skip: 0, count: 1 }, 0)
            }
            Prefetch::Preview => need.select(Select::Preview, 1),
        }
    }
}
