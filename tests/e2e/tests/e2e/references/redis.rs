//! The page of Redis commands, from the command table as `COMMAND` reports it.

use haystack_e2e::{Cluster, ports};
use redis::Value;

use super::{check_page, table};

/// A command's name, arity, flags, first key, last key and step between keys, and four fields that are empty.
type Entry = (String, i64, Vec<String>, i64, i64, i64, Value, Value, Value, Value);

fn row((name, arity, flags, first, last, step, ..): Entry) -> [String; 4] {
    // The arity counts the name, and a negative one is a minimum.
    let arguments = format!("{}{}", arity.abs() - 1, if arity < 0 { " or more" } else { "" });
    let end = match last {
        -1 => "the last".to_owned(),
        ..-1 => format!("the last but {}", -last - 1),
        _ => last.to_string(),
    };
    let keys = match step {
        _ if flags.iter().any(|flag| flag == "movablekeys") => "depends on the arguments".to_owned(),
        0 => String::new(),
        _ if first == last => end,
        1 => format!("{first} to {end}"),
        _ => format!("{first} to {end}, in steps of {step}"),
    };
    [format!("`{}`", name.to_uppercase()), arguments, keys, flags.join(", ")]
}

#[test]
fn the_page_of_redis_commands_is_current() {
    let address = ports::address();
    let _cluster = Cluster::found(1, &["--partitions=1", "--resp", &address]);
    let mut connection = redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap();
    let Value::Array(entries) = redis::cmd("COMMAND").query(&mut connection).unwrap() else {
        panic!("no array")
    };
    let rows = entries.into_iter().map(|entry| row(redis::from_redis_value(entry).unwrap()));
    let page = format!(
        "# Supported Redis commands\n\n\
         The Redis port accepts exactly these commands. Their behavior, their subcommands and the differences from Redis are\n\
         in the [Redis reference](redis.md). Key positions count the arguments from 1, and the flags are those of `COMMAND`.\n{}",
        table(["Command", "Arguments", "Key positions", "Flags"], rows)
    );
    check_page("redis-commands.md", "the command table in `daemon/commands/src/table.rs`", &page);
}
