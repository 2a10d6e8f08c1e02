//! `XGROUP`.

use bytes::Bytes;
use haystack_wire::layout::stream::groups::{self, Consumer, Group, Prefix};
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::rows::Index;

use super::group::{self, CONSUMER_CREATED};
use super::{bad_options, help, ids, open};
use crate::buffer::{Collection, Need, WriteBuffer};
use crate::context::integer;
use crate::event_classes::STREAM;
use crate::family::Request;
use crate::protocol::{OK, Reply, lowercase, unknown_subcommand};

pub(super) const SUBCOMMANDS: &[(&str, i32)] =
    &[("create", -5), ("createconsumer", 5), ("delconsumer", 5), ("destroy", 4), ("help", 2), ("setid", -5)];
const USAGE: &[&str] = &[
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "CREATECONSUMER <key> <group> <consumer>",
    "DELCONSUMER <key> <group> <consumer>",
    "DESTROY <key> <group>",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Subcommand {
    Create,
    SetId,
    Destroy,
    CreateConsumer,
    DeleteConsumer,
}

#[derive(Default)]
struct Options {
    creates_stream: bool,
    entries_read: Option<u64>,
}

fn parse_options(words: &[Bytes], subcommand: Subcommand) -> Result<Options, Reply> {
    let mut options = Options::default();
    let mut rest = words.get(5..).unwrap_or_default();
    while let Some(name) = rest.split_off_first() {
        match (&*lowercase(name), rest) {
            (b"mkstream", _) if subcommand == Subcommand::Create => options.creates_stream = true,
            (b"entriesread", [count, tail @ ..]) => {
                let count = integer(count)?;
                if count < -1 {
                    return Err(Reply::error("ERR value for ENTRIESREAD must be positive or -1"));
                }
                options.entries_read = count.try_into().ok();
                rest = tail;
            }
            _ => return Err(bad_options(words)),
        }
    }
    Ok(options)
}

pub(super) fn prefetch(words: &[Bytes], need: &mut Need) {
    words.get(3).into_iter().for_each(|name| group::prefetch(need, name, None, &[]));
}

pub(super) fn xgroup(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let words = &request.words;
    let (subcommand, event) = match &*lowercase(&words[1]) {
        b"create" => (Subcommand::Create, (STREAM, "xgroup-create")),
        b"setid" => (Subcommand::SetId, (STREAM, "xgroup-setid")),
        b"destroy" => (Subcommand::Destroy, (STREAM, "xgroup-destroy")),
        b"createconsumer" => (Subcommand::CreateConsumer, CONSUMER_CREATED),
        b"delconsumer" => (Subcommand::DeleteConsumer, (STREAM, "xgroup-delconsumer")),
        b"help" => return Ok(help("XGROUP", USAGE)),
        _ => return Err(unknown_subcommand(words, "CREATE, CREATECONSUMER, DELCONSUMER, DESTROY or SETID")),
    };
    let Options { creates_stream, entries_read } = parse_options(words, subcommand)?;
    let stream = &mut open(request, buffer, 2)?;
    if !stream.exists() && !creates_stream {
        return Err(Reply::error(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
             MKSTREAM option to create an empty stream automatically.",
        ));
    }
    let name = &words[3];
    let last_id = Metadata::decode(stream.metadata()).last_id;
    let starting = |parse: fn(&[u8]) -> Result<Id, Reply>| {
        let last_id = if words[4] == "$" { last_id } else { parse(&words[4])? };
        Ok::<_, Reply>(Group { name: name.clone(), last_id, entries_read }.row())
    };
    let reply = match (subcommand, group::find(stream, name)?) {
        (Subcommand::Create, _) if words.len() > 8 => return Err(bad_options(words)),
        (Subcommand::Create, existing) => {
            let row = starting(ids::parse)?;
            if existing.is_some() {
                return Err(Reply::error("BUSYGROUP Consumer Group name already exists"));
            }
            group::check_name(name)?;
            stream.insert(Index::Names, row);
            OK
        }
        (Subcommand::Destroy, None) => Reply::Integer(0),
        (_, None) => return Err(group::no_group(&words[2], name)),
        (Subcommand::SetId, _) if words.len() > 7 => return Err(bad_options(words)),
        (Subcommand::SetId, _) => {
            stream.replace(Index::Names, starting(ids::parse_or_extreme)?);
            OK
        }
        (Subcommand::Destroy, Some(group)) => destroy(stream, &group)?,
        (Subcommand::CreateConsumer, Some(group)) => {
            let member = group::Member::open(stream, &group, &words[4], request.context.unix_ms)?;
            Reply::Integer((!member.exists() && !member.save(stream).is_empty()).into())
        }
        (Subcommand::DeleteConsumer, Some(group)) => match group::consumer(stream, &group, &words[4])? {
            None => Reply::Integer(0),
            Some(consumer) => delete_consumer(stream, &consumer)?,
        },
    };
    buffer.report(&request.keys[0], &[event]);
    Ok(reply)
}

/// Removes the pending entries whose rows by consumer have this prefix, and returns their number.
fn remove_owned(stream: &mut Collection<'_>, prefix: &Prefix) -> Result<u64, Reply> {
    let ranks = group::ranks(stream, prefix.bounds(), 0)?;
    let count = ranks.end - ranks.start;
    if !stream.cut_pending(prefix.bounds(), count) {
        stream.check_edited(2 * count)?;
        for row in stream.range(Index::Names, ranks)? {
            groups::source_of(&row.subkey).into_iter().for_each(|subkey| stream.remove(Index::Names, subkey));
            stream.remove(Index::Names, row.subkey);
        }
    }
    Ok(count)
}

fn destroy(stream: &mut Collection<'_>, group: &Group) -> Result<Reply, Reply> {
    let consumers = group::consumers(stream, group)?;
    stream.check_edited(consumers.len() as u64)?;
    remove_owned(stream, &Prefix::owned_in(&group.name))?;
    for row in consumers.iter().map(Consumer::row).chain([group.row()]) {
        stream.remove(Index::Names, row.subkey);
    }
    Ok(Reply::Integer(1))
}

fn delete_consumer(stream: &mut Collection<'_>, consumer: &Consumer) -> Result<Reply, Reply> {
    let count = remove_owned(stream, &Prefix::owned(&consumer.group, &consumer.name))?;
    stream.remove(Index::Names, consumer.row().subkey);
    Ok(Reply::count(count))
}
