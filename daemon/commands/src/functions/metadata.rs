//! The first line of a library, and the flags of functions and scripts.

use bytes::Bytes;

use super::check_name;
use crate::protocol::{Reply, echoed, split};

/// The flags in the order in which Redis lists them. Only the first has an effect here.
const FLAG_NAMES: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A set of flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(u8);

impl Flags {
    /// The flags with these names, in any case, unless one is unknown.
    pub fn parse(names: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Option<Self> {
        names.into_iter().try_fold(Self::default(), |flags, name| {
            let bit = FLAG_NAMES.iter().position(|it| name.as_ref().eq_ignore_ascii_case(it.as_bytes()))?;
            Some(Self(flags.0 | 1 << bit))
        })
    }

    /// Whether the set has `no-writes`.
    pub const fn is_read_only(self) -> bool {
        self.0 & 1 != 0
    }

    pub(super) fn names(self) -> impl Iterator<Item = &'static str> {
        (0..).zip(FLAG_NAMES).filter(move |(bit, _)| self.0 & 1 << bit != 0).map(|(_, name)| name)
    }
}

/// A first line such as `#!lua name=jobs`.
#[derive(Debug)]
pub struct Header {
    /// The library's name.
    pub name: Bytes,
    /// The line's length without its end. The code begins there, so that it keeps its line numbers.
    pub len: usize,
}

impl Header {
    /// Reads the start of a library's source.
    ///
    /// # Errors
    /// Those of Redis.
    pub fn parse(source: &[u8]) -> Result<Self, Reply> {
        const OPTION: &[u8] = b"name=";
        let invalid = || Reply::error("ERR Invalid library metadata");
        if !source.starts_with(b"#!") {
            return Err(Reply::error("ERR Missing library metadata"));
        }
        let len = source.iter().position(|byte| *byte == b'\n').ok_or_else(invalid)?;
        let words = split(&source[..len]).ok_or_else(invalid)?;
        let (engine, options) = words.split_first().ok_or_else(invalid)?;
        let mut name = None;
        for option in options {
            let (_, value) = option
                .split_at_checked(OPTION.len())
                .filter(|(start, _)| start.eq_ignore_ascii_case(OPTION))
                .ok_or_else(|| {
                    Reply::error(format!("ERR Invalid metadata value given: {}", echoed(option)))
                })?;
            if name.replace(value).is_some() {
                return Err(Reply::error(
                    "ERR Invalid metadata value, name argument was given multiple times",
                ));
            }
        }
        let name = name.ok_or(Reply::error("ERR Library name was not given"))?;
        check_name(name, "Library")?;
        let engine = engine.strip_prefix(b"#!").unwrap_or(engine);
        if !engine.eq_ignore_ascii_case(b"lua") {
            return Err(Reply::error(format!("ERR Engine '{}' not found", echoed(engine))));
        }
        Ok(Self { name: Bytes::copy_from_slice(name), len })
    }
}
