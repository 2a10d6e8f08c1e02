//! The commands that list what a daemon has: `COMMAND` and `MODULE`.

use bytes::Bytes;
use haystack_commands::context::pattern_too_long;
use haystack_commands::glob;
use haystack_commands::limits::PATTERN_BYTES_MAX;
use haystack_commands::protocol::{Limit, Reply, SYNTAX, lowercase, unknown_subcommand};
use haystack_commands::table::{COMMANDS, Command, command_names};

fn filtered_names(filter: &[u8], argument: &[u8]) -> Result<Reply, Reply> {
    match &*lowercase(filter) {
        b"pattern" if argument.len() > PATTERN_BYTES_MAX => Err(pattern_too_long()),
        b"pattern" => {
            let pattern = argument.to_ascii_lowercase();
            let names = command_names().filter(|name| glob::matches(&pattern, name.as_bytes()));
            Ok(Reply::Array(names.map(Reply::bulk).collect()))
        }
        b"module" => Ok(Reply::Array(Vec::new())),
        b"aclcat" => {
            Err(Limit::Subcommand.error("ERR stormy-haystack has no ACL categories; filter by PATTERN"))
        }
        _ => Err(SYNTAX),
    }
}

/// `COMMAND DOCS` must fail, since `redis-cli` uses its built-in help only then.
pub(crate) fn command(words: &[Bytes]) -> Result<Reply, Reply> {
    let all = || Reply::Array(COMMANDS.iter().map(Command::describe).collect());
    let Some(subcommand) = words.get(1) else { return Ok(all()) };
    Ok(match (&*lowercase(subcommand), &words[2..]) {
        (b"info", []) => all(),
        (b"info", names) => Reply::Array(
            names.iter().map(|name| Command::named(name).map_or(Reply::Nil, Command::describe)).collect(),
        ),
        (b"count", []) => Reply::count(COMMANDS.len()),
        (b"list", []) => Reply::Array(command_names().map(Reply::bulk).collect()),
        (b"list", [option, filter, argument]) if option.eq_ignore_ascii_case(b"filterby") => {
            filtered_names(filter, argument)?
        }
        (b"list", _) => return Err(SYNTAX),
        (b"getkeys", request @ [_, ..]) => {
            let command = Command::of(request).map_err(|_| Reply::error("ERR Invalid command specified"))?;
            let keys: Vec<Reply> = command.keys(request).cloned().map(Reply::Bulk).collect();
            if keys.is_empty() {
                return Err(Reply::error("ERR The command has no key arguments"));
            }
            Reply::Array(keys)
        }
        _ => return Err(unknown_subcommand(words, "COUNT, GETKEYS, INFO or LIST")),
    })
}

pub(crate) fn module(words: &[Bytes]) -> Result<Reply, Reply> {
    match (&*lowercase(&words[1]), &words[2..]) {
        (b"list", []) => Ok(Reply::Array(Vec::new())),
        _ => Err(Limit::Subcommand.error("ERR stormy-haystack does not support modules")),
    }
}
