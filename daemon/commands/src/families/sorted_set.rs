//! Sorted sets. The blocking commands make a single attempt here, as they do within a transaction.

pub(super) mod add;
mod combine;
pub(super) mod members;
mod ranges;

use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::message::rows::End::{self, Back, Front};
use haystack_wire::message::rows::{Index, Row, Type};

use super::algebra::Operation::{Difference, Intersection, Union};
use super::arguments::{self, EndNames, MultiPop};
use super::{cursor, ranks};
use crate::buffer::WriteBuffer;
use crate::event_classes::SORTED_SET;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Keys::{Between, Counted, DestinationAndCounted};
use crate::family::Prefetch::{self, Head, Members, Names, Preview};
use crate::family::{Definition, Request, command};
use crate::protocol::{Reply, wrong_arity};
use members::{listing, open, score};
use ranges::By::{Lex, Rank, Score};

const ENDS: EndNames = ["min", "max"];

pub(super) static COMMANDS: &[Definition] = &[
    command("bzmpop", -5, ReadWrite, Preview, pop_many).with_keys(Counted(2)),
    command("bzpopmax", -3, ReadWrite, Prefetch::End(Back), |request, buffer| bzpop(request, buffer, Back))
        .with_keys(Between(1, -2))
        .notifies(SORTED_SET, "zpopmax"),
    command("bzpopmin", -3, ReadWrite, Prefetch::End(Front), |request, buffer| bzpop(request, buffer, Front))
        .with_keys(Between(1, -2))
        .notifies(SORTED_SET, "zpopmin"),
    command("zadd", -4, Write, Members(2), add::zadd).reading_if(add::uses_old_scores),
    command("zcard", 2, Read, Head, |request, buffer| ranks::len(request, buffer, Type::SortedSet)),
    command("zcount", 4, Read, Preview, |request, buffer| ranges::count(request, buffer, Score)),
    command("zdiff", -3, Read, Preview, |request, buffer| combine::list(request, buffer, Difference))
        .with_keys(Counted(1)),
    command("zdiffstore", -4, ReadWrite, Preview, |request, buffer| {
        combine::store(request, buffer, Difference)
    })
    .with_keys(DestinationAndCounted)
    .notifies(SORTED_SET, "zdiffstore"),
    command("zincrby", 4, ReadWrite, Members(2), add::zincrby),
    command("zinter", -3, Read, Preview, |request, buffer| combine::list(request, buffer, Intersection))
        .with_keys(Counted(1)),
    command("zintercard", -3, Read, Preview, combine::zintercard).with_keys(Counted(1)),
    command("zinterstore", -4, ReadWrite, Preview, |request, buffer| {
        combine::store(request, buffer, Intersection)
    })
    .with_keys(DestinationAndCounted)
    .notifies(SORTED_SET, "zinterstore"),
    command("zlexcount", 4, Read, Preview, |request, buffer| ranges::count(request, buffer, Lex)),
    command("zmpop", -4, ReadWrite, Preview, pop_many).with_keys(Counted(1)),
    command("zmscore", -3, Read, Names(1), zmscore),
    command("zpopmax", -2, ReadWrite, Prefetch::End(Back), |request, buffer| zpop(request, buffer, Back))
        .notifies(SORTED_SET, "zpopmax"),
    command("zpopmin", -2, ReadWrite, Prefetch::End(Front), |request, buffer| zpop(request, buffer, Front))
        .notifies(SORTED_SET, "zpopmin"),
    command("zrandmember", -2, Read, Preview, zrandmember),
    command("zrange", -4, Read, Preview, ranges::zrange),
    command("zrangebylex", -4, Read, Preview, |request, buffer| ranges::list(request, buffer, Lex, Front)),
    command("zrangebyscore", -4, Read, Preview, |request, buffer| {
        ranges::list(request, buffer, Score, Front)
    }),
    command("zrangestore", -5, ReadWrite, Preview, ranges::zrangestore)
        .with_keys(Between(1, 2))
        .notifies(SORTED_SET, "zrangestore"),
    command("zrank", -3, Read, Names(2), |request, buffer| zrank(request, buffer, Front)),
    command("zrem", -3, Write, Names(1), zrem).notifies(SORTED_SET, "zrem"),
    command("zremrangebylex", 4, Write, Preview, |request, buffer| ranges::remove(request, buffer, Lex))
        .notifies(SORTED_SET, "zremrangebylex"),
    command("zremrangebyrank", 4, Write, Preview, |request, buffer| ranges::remove(request, buffer, Rank))
        .notifies(SORTED_SET, "zremrangebyrank"),
    command("zremrangebyscore", 4, Write, Preview, |request, buffer| ranges::remove(request, buffer, Score))
        .notifies(SORTED_SET, "zremrangebyscore"),
    command("zrevrange", -4, Read, Preview, |request, buffer| ranges::list(request, buffer, Rank, Back)),
    command("zrevrangebylex", -4, Read, Preview, |request, buffer| ranges::list(request, buffer, Lex, Back)),
    command("zrevrangebyscore", -4, Read, Preview, |request, buffer| {
        ranges::list(request, buffer, Score, Back)
    }),
    command("zrevrank", -3, Read, Names(2), |request, buffer| zrank(request, buffer, Back)),
    command("zscan", -3, Read, Preview, zscan),
    command("zscore", 3, Read, Names(1), zscore),
    command("zunion", -3, Read, Preview, |request, buffer| combine::list(request, buffer, Union))
        .with_keys(Counted(1)),
    command("zunionstore", -4, ReadWrite, Preview, |request, buffer| combine::store(request, buffer, Union))
        .with_keys(DestinationAndCounted)
        .notifies(SORTED_SET, "zunionstore"),
];

fn member_and_score(row: &Row) -> [Reply; 2] {
    let Scored { member, score } = Scored::from_order_row(row);
    [Reply::Bulk(member), Reply::Double(score)]
}

fn zpop(request: &Request, buffer: &mut WriteBuffer, end: End) -> Result<Reply, Reply> {
    let count = arguments::pop_count(&request.words)?;
    let rows = ranks::pop(&mut open(request, buffer)?, end, count.unwrap_or(1))?;
    Ok(match count {
        Some(_) => listing(rows.iter().map(Scored::from_order_row), true),
        None => Reply::Array(rows.iter().flat_map(member_and_score).collect()),
    })
}

fn bzpop(request: &Request, buffer: &mut WriteBuffer, end: End) -> Result<Reply, Reply> {
    let Some((name, row)) = ranks::try_pop(request, buffer, Type::SortedSet, end)? else {
        return Ok(Reply::NilArray);
    };
    let [member, score] = member_and_score(&row);
    Ok(Reply::Array(vec![Reply::Bulk(name), member, score]))
}

fn pop_many(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let pop = MultiPop::parse(request, ENDS)?;
    let event = (SORTED_SET, if pop.end == Front { "zpopmin" } else { "zpopmax" });
    let Some((name, rows)) = ranks::pop_first(request, buffer, Type::SortedSet, pop)? else {
        return Ok(Reply::NilArray);
    };
    request.keys.iter().for_each(|key| buffer.report(key, &[event]));
    let pairs = rows.iter().map(|row| Reply::Array(member_and_score(row).into()));
    Ok(Reply::Array(vec![Reply::Bulk(name), Reply::Array(pairs.collect())]))
}

fn zmscore(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut set = open(request, buffer)?;
    let scores =
        request.words[2..].iter().map(|member| score(&mut set, member).map_or(Reply::Nil, Reply::Double));
    Ok(Reply::Array(scores.collect()))
}

fn zrandmember(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (count, has_scores) = arguments::sample_options(&request.words, b"withscores")?;
    let rows = open(request, buffer)?.sample(count.unwrap_or(1))?;
    let mut members = rows.iter().map(Scored::from_order_row);
    Ok(match count {
        Some(_) => listing(members, has_scores),
        None => members.next().map_or(Reply::Nil, |scored| Reply::Bulk(scored.member)),
    })
}

fn zrank(request: &Request, buffer: &mut WriteBuffer, from: End) -> Result<Reply, Reply> {
    if request.words.len() > 4 {
        return Err(wrong_arity(request.definition.name));
    }
    let has_score = arguments::optional_flag(&request.words[3..], b"withscore")?;
    let mut set = open(request, buffer)?;
    let member = request.words[2].clone();
    let Some(score) = score(&mut set, &member) else {
        return Ok(if has_score { Reply::NilArray } else { Reply::Nil });
    };
    let below = set.rank(Index::Order, &Scored { member, score }.order_row().subkey, 0)?;
    let rank = Reply::count(if from == Front { below } else { set.len().saturating_sub(below + 1) });
    Ok(if has_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}

fn zrem(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut set = open(request, buffer)?;
    Ok(Reply::count(request.words[2..].iter().filter(|member| members::remove(&mut set, member)).count()))
}

fn zscan(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    cursor::scan(request, buffer, Type::SortedSet, |rows| {
        let page = members::sorted(rows.iter().map(Scored::from_name_row).collect());
        page.into_iter().map(|Scored { member, score }| (member, Some(Reply::digits(score).into()))).collect()
    })
}

fn zscore(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    Ok(score(&mut open(request, buffer)?, &request.words[2]).map_or(Reply::Nil, Reply::Double))
}
