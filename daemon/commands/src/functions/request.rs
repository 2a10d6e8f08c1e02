//! The subcommands of `FUNCTION`.

use std::sync::Arc;

use bytes::Bytes;

use super::{Function, Header, Library, Registry, too_large};
use crate::context::{check_flush_mode, pattern_too_long};
use crate::glob;
use crate::limits::{PATTERN_BYTES_MAX, REGISTRY_BYTES_MAX, RESULT_BYTES_MAX};
use crate::protocol::{Limit, Reply, echoed, lowercase, unknown_subcommand, wrong_arity};

const HELP: [&str; 11] = [
    "FUNCTION <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "LOAD [REPLACE] <code>",
    "    Create a library. With REPLACE, it may replace the library of the same name.",
    "DELETE <library>",
    "    Delete a library.",
    "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
    "    List the libraries and their functions.",
    "FLUSH [ASYNC|SYNC]",
    "    Delete all libraries.",
    "HELP",
    "    Print this help.",
];

/// A parsed `FUNCTION` command.
#[derive(Debug)]
pub enum Request {
    /// `LOAD`.
    Load {
        /// The name in the first line of the source.
        name: Bytes,
        /// The source.
        source: Bytes,
        /// Whether a library of that name may exist.
        replaces: bool,
    },
    /// `DELETE`, with the library's name.
    Delete(Bytes),
    /// `FLUSH`.
    Flush,
    /// `LIST`.
    List(Filter),
    /// A subcommand whose reply needs no registry.
    Answered(Reply),
}

/// The options of `FUNCTION LIST`.
#[derive(Debug, Default)]
pub struct Filter {
    /// In lowercase.
    pattern: Option<Vec<u8>>,
    /// Whether the reply has the sources.
    pub with_code: bool,
}

impl Request {
    /// Whether the words of a `FUNCTION` command name a subcommand that changes libraries.
    pub fn is_change(words: &[Bytes]) -> bool {
        matches!(&*lowercase(&words[1]), b"load" | b"delete" | b"flush")
    }

    /// Parses the words of a `FUNCTION` command.
    pub fn parse(words: &[Bytes]) -> Result<Self, Reply> {
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"load", [options @ .., source]) => {
                if let Some(option) = options.iter().find(|it| !it.eq_ignore_ascii_case(b"replace")) {
                    return Err(Reply::error(format!("ERR Unknown option given: {}", echoed(option))));
                }
                if source.len() > REGISTRY_BYTES_MAX {
                    return Err(too_large());
                }
                let name = Header::parse(source)?.name;
                Ok(Self::Load { name, source: source.clone(), replaces: !options.is_empty() })
            }
            (b"delete", [name]) => Ok(Self::Delete(name.clone())),
            (b"flush", options) => check_flush_mode(options)
                .map(|()| Self::Flush)
                .map_err(|_| Reply::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
            (b"list", options) => Filter::parse(options).map(Self::List),
            (b"help", []) => Ok(Self::Answered(Reply::Array(HELP.map(|it| Reply::Status(it.into())).into()))),
            // A function that runs for too long is stopped without effect, and blocks nobody until then.
            (b"kill", []) => Err(Reply::error("NOTBUSY No scripts in execution right now.")),
            (name @ (b"load" | b"delete" | b"help" | b"kill"), _) => {
                Err(wrong_arity(&format!("function|{}", echoed(name))))
            }
            (b"dump" | b"restore", _) => Err(Limit::Subcommand.error(
                "ERR Redis's serialization is not supported; use FUNCTION LIST WITHCODE and FUNCTION LOAD, or \
                 `haystackctl import` and `export`",
            )),
            _ => Err(unknown_subcommand(words, "DELETE, FLUSH, HELP, LIST or LOAD")),
        }
    }
}

impl Filter {
    fn parse(options: &[Bytes]) -> Result<Self, Reply> {
        let mut filter = Self::default();
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match &*lowercase(option) {
                b"withcode" if !filter.with_code => filter.with_code = true,
                b"libraryname" if filter.pattern.is_none() => {
                    let pattern =
                        options.next().ok_or(Reply::error("ERR library name argument was not given"))?;
                    if pattern.len() > PATTERN_BYTES_MAX {
                        return Err(pattern_too_long());
                    }
                    filter.pattern = Some(pattern.to_ascii_lowercase());
                }
                _ => return Err(Reply::error(format!("ERR Unknown argument {}", echoed(option)))),
            }
        }
        Ok(filter)
    }

    /// An upper bound on the bytes that the pattern's matches compare.
    pub fn cost(&self, registries: &[Arc<Registry>]) -> usize {
        let libraries = registries.iter().flat_map(|registry| &registry.libraries);
        let pattern = self.pattern.as_ref();
        pattern.map_or(0, |it| (it.len() + 1) * libraries.map(|library| library.name.len()).sum::<usize>())
    }

    /// The reply to `FUNCTION LIST`.
    ///
    /// # Errors
    /// If the pattern could keep the gateway from serving its other clients.
    pub fn list(&self, registries: &[Arc<Registry>]) -> Result<Reply, Reply> {
        if self.cost(registries) > RESULT_BYTES_MAX {
            return Err(Limit::NameSize.final_error(
                "ERR the pattern is too long for the names of these libraries; shorten it, or list all libraries",
            ));
        }
        let is_wanted = |library: &&Library| {
            self.pattern
                .as_ref()
                .is_none_or(|pattern| glob::matches(pattern, &library.name.to_ascii_lowercase()))
        };
        let libraries = registries.iter().flat_map(|registry| &registry.libraries);
        Ok(Reply::Array(libraries.filter(is_wanted).map(|it| self.describe(it)).collect()))
    }

    fn describe(&self, library: &Library) -> Reply {
        let function = |function: &Function| {
            Reply::fields([
                ("name", Reply::Bulk(function.name.clone())),
                ("description", function.description.clone().map_or(Reply::Nil, Reply::Bulk)),
                ("flags", Reply::Set(function.flags.names().map(|it| Reply::Status(it.into())).collect())),
            ])
        };
        let fields = [
            ("library_name", Reply::Bulk(library.name.clone())),
            ("engine", Reply::bulk("LUA")),
            ("functions", Reply::Array(library.functions.iter().map(function).collect())),
        ];
        let code = self.with_code.then(|| ("library_code", Reply::Bulk(library.source.clone())));
        Reply::Map(fields.into_iter().chain(code).map(|(name, value)| (Reply::bulk(name), value)).collect())
    }
}
