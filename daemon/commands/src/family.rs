//! How a command of a family is defined: one row in its file's table, and one function.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::names;
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{End, Index, Select, Type};

use crate::buffer::{Need, WriteBuffer, costs};
use crate::context::{Context, integer};
use crate::event_classes::Event;
use crate::native::{Change, Native, Output};
use crate::protocol::Reply;
use crate::pubsub::TopicKind;

/// In the bulk lane, a request with more words counts their replies in advance, and does not prefetch their rows.
const FEW_WORDS_MAX: usize = 4096;

/// Checks the arguments, and runs the command on a write buffer. It may be called several times, and must change
/// nothing before it returns an error.
pub(crate) type Run = fn(&Request, &mut WriteBuffer) -> Result<Reply, Reply>;

/// Checks the arguments, and describes the command as a native transaction.
type Parse = fn(&Arguments<'_>) -> Result<Native, Reply>;

/// How a command is evaluated.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    /// By a function on a write buffer.
    Function(Run),
    /// As a native operation, which the replicas can evaluate.
    Native(Parse),
    /// As a message to a channel of this kind.
    Publish(TopicKind),
}

/// The rights that a command needs. Those of a [`Native`] also depend on its options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The command changes nothing.
    Read,
    /// The reply may have lengths, or count what the command has changed, but has no stored data.
    Write,
    /// The command changes its keys, and returns, copies or compares their data.
    ReadWrite,
}

/// When a command counts as a use of its keys, which keeps them in a cache for longer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Use {
    Never,
    UnlessNoTouch,
    Always,
}

/// Which words of a request are keys.
#[derive(Clone, Copy, Debug)]
pub enum Keys {
    /// The words from the first position to the second, which counts from the end if it is negative.
    Between(usize, isize),
    /// Every other argument.
    Pairs,
    /// Every other word after a count of pairs in the first argument.
    CountedPairs,
    /// The words after a count at this position.
    Counted(usize),
    /// The first argument, and the words after a count in the second.
    DestinationAndCounted,
    /// The words that this function finds.
    Found(fn(&[Bytes]) -> Range<usize>),
    /// The first argument, and the words that `named` finds. The command may also read any key that starts with one of
    /// the `prefixes`.
    FirstAndOptions {
        /// Finds the positions of the keys in the options.
        named: fn(&[Bytes]) -> Range<usize>,
        /// Finds the prefixes of the keys that patterns select.
        prefixes: fn(&[Bytes]) -> Vec<&[u8]>,
    },
}

/// What to read of a command's keys before it first runs. A wrong choice only costs time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Prefetch {
    /// Only the type, the length and the metadata.
    Head,
    /// The value of a string.
    Value,
    /// The value of a short string. Of a long one, the length and the bytes that this function derives from the words.
    Parts(fn(&[Bytes], &mut Need)),
    /// The value of the first key only.
    Source,
    /// The same, but only the length of a long string.
    SourceLength,
    /// The rows of the fields or members that follow the key, at this distance from each other.
    Names(usize),
    /// The same for the fields that follow the keyword `FIELDS` and their number.
    Fields(usize),
    /// The rows of the members of a sorted set. The request ends with groups of this many words, each with its member last.
    Members(usize),
    /// The first or the last element.
    End(End),
    /// All of a small collection, and the ends of a longer list.
    Preview,
    /// The rows that this function derives from the request's words.
    Rows(fn(&[Bytes], &mut Need)),
}

/// Only the length of a long string.
pub(crate) const LENGTH: Prefetch = Prefetch::Parts(|_, _| {});

/// An entry in a family's table of commands.
#[derive(Debug)]
pub struct Definition {
    /// The name in lowercase.
    pub name: &'static str,
    /// The exact number of words in a request. If negative, its absolute value is the minimum number.
    pub(crate) arity: i32,
    /// The same for each subcommand.
    pub(crate) subcommands: &'static [(&'static str, i32)],
    /// The rights that the command needs.
    pub access: Access,
    /// Whether the options of a request turn [`Access::Write`] into [`Access::ReadWrite`].
    has_reading_options: fn(&[Bytes]) -> bool,
    /// Which of its words are keys.
    pub keys: Keys,
    pub(crate) prefetch: Prefetch,
    /// How it is evaluated.
    pub form: Form,
    /// Whether a read of a single key may store its result there, if the caller may write.
    pub(crate) is_caching: bool,
    usage: Use,
    /// The notification for each key that the function has changed and not [reported](WriteBuffer::report) itself.
    event: Option<Event>,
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
    Definition { prefetch, ..Definition::new(name, arity, access, Form::Function(run)) }
}

/// Like [`command`], for a command that the replicas can evaluate.
pub(crate) const fn native(name: &'static str, arity: i32, access: Access, parse: Parse) -> Definition {
    Definition::new(name, arity, access, Form::Native(parse))
}

pub(crate) const fn publish(name: &'static str, kind: TopicKind) -> Definition {
    Definition::new(name, 3, Access::Write, Form::Publish(kind)).with_keys(Keys::Found(|_| 0..0))
}

impl Definition {
    const fn new(name: &'static str, arity: i32, access: Access, form: Form) -> Self {
        Self {
            name,
            arity,
            subcommands: &[],
            access,
            has_reading_options: |_| false,
            keys: Keys::Between(1, 1),
            prefetch: Prefetch::Head,
            form,
            is_caching: false,
            // A key's age includes its last write, whatever the client has asked for.
            usage: if matches!(access, Access::Read) { Use::UnlessNoTouch } else { Use::Always },
            event: None,
        }
    }

    pub(crate) const fn reading_if(self, has_reading_options: fn(&[Bytes]) -> bool) -> Self {
        Self { has_reading_options, ..self }
    }

    pub(crate) const fn caching(self) -> Self {
        Self { is_caching: true, ..self }
    }

    pub(crate) const fn with_use(self, usage: Use) -> Self {
        Self { usage, ..self }
    }

    #[inline]
    pub(crate) const fn is_use(&self, context: Context) -> bool {
        match self.usage {
            Use::Never => false,
            Use::UnlessNoTouch => !context.is_no_touch,
            Use::Always => true,
        }
    }

    pub(crate) const fn notifies(self, class: u8, name: &'static str) -> Self {
        Self { event: Some((class, name)), ..self }
    }

    /// Makes the first argument a subcommand, and the second its key.
    pub(crate) const fn with_subcommands(self, subcommands: &'static [(&'static str, i32)]) -> Self {
        Self { subcommands, keys: Keys::AFTER_SUBCOMMAND, ..self }
    }

    pub(crate) const fn with_keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }
}

impl Keys {
    pub(crate) const ALL: Self = Self::Between(1, -1);
    /// The word after the subcommand, if there is one.
    pub(crate) const AFTER_SUBCOMMAND: Self = Self::Found(|words| 2..words.len().min(3));

    /// The positions of the keys, in two runs. An invalid count covers no keys, and pairs include their values.
    pub fn positions(self, words: &[Bytes]) -> [Range<usize>; 2] {
        let counted = |at: usize, words_each: usize| {
            let count = parse_number(&words[at]).and_then(|count| usize::try_from(count).ok());
            let len = count.and_then(|count| count.checked_mul(words_each));
            at + 1..at + 1 + len.filter(|len| *len < words.len() - at).unwrap_or(0)
        };
        match self {
            Self::Between(first, last @ 0..) => [first..last.unsigned_abs() + 1, 0..0],
            Self::Between(first, last) => [first..words.len() + 1 - last.unsigned_abs(), 0..0],
            Self::Pairs => [1..words.len(), 0..0],
            Self::CountedPairs => [counted(1, 2), 0..0],
            Self::Counted(at) => [counted(at, 1), 0..0],
            Self::DestinationAndCounted => [1..2, counted(2, 1)],
            Self::Found(find) => [find(words), 0..0],
            Self::FirstAndOptions { named, .. } => [1..2, named(words)],
        }
    }
}

/// A step of the gateway itself, which needs more input than a command's words. The rules of `Run` apply.
pub trait Internal: std::any::Any + std::fmt::Debug + Send + Sync {
    /// Evaluates the step.
    fn run(&self, buffer: &mut WriteBuffer) -> Result<Reply, Reply>;

    /// Adds rows to those that the step's definition prefetches.
    fn prefetch(&self, _: &mut Need) {}
}

/// The words of a native command, whose number is right. Unlike a [`Request`], it needs no allocation.
pub struct Arguments<'a> {
    pub(crate) name: &'static str,
    pub(crate) words: &'a [Bytes],
    pub(crate) context: Context,
}

impl Arguments<'_> {
    /// The stored keys, if all arguments are keys.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Bytes> {
        self.words[1..].iter().map(|name| self.context.database.key(name))
    }

    #[inline]
    pub(crate) fn value(&self, at: usize) -> Result<Bytes, Reply> {
        self.context.check_value(self.words[at].len()).map(|()| self.words[at].clone())
    }

    /// A command that changes the key in the first argument.
    #[inline]
    pub(crate) fn change(&self, change: Change, output: Output) -> Native {
        Native::new(self.context.database.key(&self.words[1]), change, output)
    }

    #[inline]
    pub(crate) fn read(&self, output: Output) -> Native {
        self.change(Change::None, output)
    }
}

/// A call of a [`Form::Function`] with the right number of arguments.
#[derive(Debug)]
pub struct Request {
    /// The command that is called.
    pub definition: &'static Definition,
    /// The words as the client sent them, starting with the command's name.
    pub words: Vec<Bytes>,
    /// The stored keys, in the order of the words.
    pub keys: Vec<Bytes>,
    /// The context in which the call was parsed.
    pub context: Context,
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
    pub(crate) fn internal(
        definition: &'static Definition,
        keys: Vec<Bytes>,
        context: Context,
        step: impl Internal + 'static,
    ) -> Self {
        Self { definition, words: Vec::new(), keys, context, internal: Some(Box::new(step)) }
    }

    /// The request's internal step, if it has this type.
    pub fn step<T: Internal>(&self) -> Option<&T> {
        (self.internal.as_deref()? as &dyn std::any::Any).downcast_ref()
    }

    /// Whether the command needs read access.
    pub(crate) fn reads(&self) -> bool {
        self.definition.access != Access::Write || (self.definition.has_reading_options)(&self.words)
    }

    /// Whether the command may change a key.
    #[inline]
    pub(crate) fn writes(&self) -> bool {
        self.definition.access != Access::Read
            || self.definition.is_caching
                && self.context.may_write
                && !self.context.is_no_touch
                && self.keys.len() == 1
    }

    /// The stored key that the word at this position names.
    pub(crate) fn key(&self, at: usize) -> Bytes {
        self.context.database.key(&self.words[at])
    }

    /// The position of the keyword `FIELDS` from the word `first` on, if another word follows it.
    pub(crate) fn fields_keyword(&self, first: usize) -> Option<usize> {
        (first..self.words.len() - 1).find(|at| self.words[*at].eq_ignore_ascii_case(b"fields"))
    }

    pub(crate) fn integer(&self, at: usize) -> Result<i64, Reply> {
        integer(&self.words[at])
    }

    pub(crate) fn run(&self, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
        if let Some(step) = &self.internal {
            return step.run(buffer);
        }
        let Definition { form: Form::Function(run), access, prefetch, event, .. } = self.definition else {
            unreachable!("only a function has a request")
        };
        // Any word may become an element. A command on strings checks the length of its result instead.
        if *access != Access::Read
            && !matches!(
                prefetch,
                Prefetch::Value | Prefetch::Parts(_) | Prefetch::Source | Prefetch::SourceLength
            )
        {
            self.words.iter().try_for_each(|word| self.context.check_value(word.len()))?;
        }
        if self.words.len() > FEW_WORDS_MAX && buffer.limits.policy().reads_in_pages && !buffer.is_journaled()
        {
            self.prepare_many(buffer)?;
        }
        let reply = run(self, buffer)?;
        if let Some(event) = *event {
            self.keys.iter().for_each(|key| buffer.report(key, &[event]));
        }
        Ok(reply)
    }

    /// The fields or members that the command names, if they are too many to prefetch in the bulk lane.
    pub fn many_names(&self) -> Option<impl ExactSizeIterator<Item = &Bytes> + Clone> {
        let (start, step) = match self.definition.prefetch {
            _ if self.words.len() <= FEW_WORDS_MAX => return None,
            Prefetch::Names(step) => (1 + self.keys.len(), step),
            Prefetch::Fields(step) => (self.fields_keyword(2)? + 2, step),
            Prefetch::Members(step) => (1 + step + (self.words.len() - 2) % step, step),
            _ => return None,
        };
        Some(self.words[start..].iter().step_by(step))
    }

    #[cold]
    fn prepare_many(&self, buffer: &mut WriteBuffer) -> Result<(), Reply> {
        if let Some(names) = self.many_names()
            && let Some(kind) = buffer.get(&self.keys[0]).and_then(|entry| entry.kind)
        {
            let mut collection = buffer.collection(self.keys[0].clone(), kind)?;
            let found = collection.require_names(Index::Names, names.clone());
            if kind == Type::Hash {
                collection.require_names(Index::Deadlines, names)?;
            }
            found?;
        }
        // Such a command may have an element of its reply, or a source, for each word.
        let has_replies = self.definition.access != Access::Write;
        buffer.allocate(if has_replies { self.words.len() * costs::REPLY_ELEMENT } else { 0 })
    }

    /// The memory that the command's writes will take if all its elements are new.
    pub fn expected_write_bytes(&self) -> usize {
        let elements = self.words.get(1 + self.keys.len()..).unwrap_or_default();
        let bytes = || elements.iter().map(Bytes::len).sum::<usize>();
        match self.definition.prefetch {
            _ if self.definition.access != Access::Write => 0,
            Prefetch::Names(step) => elements.len() / step * costs::WRITTEN_ROW + bytes(),
            Prefetch::Fields(_) => elements.len() * costs::WRITTEN_ROW + bytes(),
            Prefetch::Members(step) => 2 * elements.len() / step * costs::WRITTEN_ROW + bytes(),
            // A list shares the buffers of its elements with the request.
            _ if self.definition.name.contains("push") => elements.len() * costs::WRITTEN_ROW,
            _ => bytes(),
        }
    }

    /// Adds the rows that the command will probably read from one of its keys.
    pub fn prefetch(&self, need: &mut Need) {
        self.internal.iter().for_each(|step| step.prefetch(need));
        let by_name =
            |name: &Bytes| need.select(Select::Row { index: Index::Names, subkey: names::subkey(name) }, 0);
        match self.definition.prefetch {
            Prefetch::Head | Prefetch::Value | Prefetch::Source | Prefetch::SourceLength => {}
            Prefetch::Names(step) => {
                self.words.iter().skip(1 + self.keys.len()).step_by(step).for_each(by_name)
            }
            Prefetch::Fields(step) => {
                let fields = self.fields_keyword(2).map_or(&[][..], |at| &self.words[at + 2..]);
                fields.iter().step_by(step).for_each(by_name)
            }
            Prefetch::Members(step) => self.words.iter().skip(1 + step).rev().step_by(step).for_each(by_name),
            Prefetch::End(from) => {
                need.select(Select::Range { index: Index::Order, from, skip: 0, count: 1 }, 0)
            }
            Prefetch::Preview => need.select(Select::Preview, 1),
            Prefetch::Rows(_) if self.internal.is_some() => {}
            Prefetch::Rows(select) => select(&self.words, need),
            Prefetch::Parts(select) if need.allows_parts => select(&self.words, need),
            Prefetch::Parts(_) => {}
        }
    }
}
