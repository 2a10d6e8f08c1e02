//! A model of the collection commands that keeps every collection in a vector. All elements are numbers.

use std::collections::BTreeMap;
use std::ops::Range;

use haystack_resp::Reply;

use super::strings;
use crate::check::Violation;
use crate::redis::replies::unexpected;

/// The summaries of a null value, and of the error for a missing key or index.
const NIL: i64 = -2;
const ERROR: i64 = -3;
/// The length of a degree on the equator, rounded down.
pub(in crate::redis) const KM_PER_DEGREE: u64 = 111;

/// A member, field or stream ID, and its score, value or longitude. The second number is 0 in lists, sets and
/// strings, whose elements are their bytes.
type Element = (i64, i64);

/// The numbers in a command's reply, sorted if their order is unspecified.
pub(in crate::redis) fn summarize(line: &str, reply: &Reply) -> Result<Vec<i64>, Violation> {
    match (line.split(' ').next(), reply) {
        (Some("GET" | "GETRANGE"), Reply::Bulk(bytes)) => return Ok(strings::summary(bytes)),
        (Some("GET"), Reply::Nil) => return Ok(Vec::new()),
        _ => {}
    }
    let mut numbers = Vec::new();
    flatten(reply, &mut numbers).ok_or_else(|| unexpected(reply))?;
    match line.split(' ').next() {
        Some("SMEMBERS" | "SINTER") => numbers.sort_unstable(),
        Some("HGETALL") => numbers.as_chunks_mut::<2>().0.sort_unstable(),
        Some("GEOSEARCH") => numbers.as_chunks_mut::<3>().0.sort_unstable(),
        Some("PEXPIRE") => numbers.clear(),
        _ => {}
    }
    Ok(numbers)
}

fn flatten(reply: &Reply, numbers: &mut Vec<i64>) -> Option<()> {
    match reply {
        Reply::Status(_) => {}
        Reply::Nil | Reply::NilArray => numbers.push(NIL),
        Reply::Error(text) if text == "ERR no such key" || text == "ERR index out of range" => {
            numbers.push(ERROR)
        }
        Reply::Integer(number) => numbers.push(*number),
        // A coordinate is the center of a cell, so it is slightly off the whole degree that was stored.
        Reply::Bulk(text) if text.contains(&b'.') => {
            numbers.push(str::from_utf8(text).ok()?.parse::<f64>().ok()?.round() as i64)
        }
        Reply::Bulk(text) => numbers.push(str::from_utf8(text).ok()?.trim_start_matches("0-").parse().ok()?),
        Reply::Array(items) => items.iter().try_for_each(|item| flatten(item, numbers))?,
        _ => return None,
    }
    Some(())
}

/// An absent key equals an empty collection.
#[derive(Debug, Default)]
pub(super) struct Plain(BTreeMap<String, Vec<Element>>);

impl Plain {
    /// Runs commands, and returns the [summaries](summarize) of their replies.
    pub(super) fn run_all(&mut self, lines: &[String]) -> Vec<Vec<i64>> {
        lines.iter().map(|line| self.run(&line.split(' ').collect::<Vec<_>>())).collect()
    }

    fn run(&mut self, words: &[&str]) -> Vec<i64> {
        let name = words[0];
        let mut elements = self.0.remove(words[1]).unwrap_or_default();
        let numbers: Vec<i64> = words[2..].iter().filter_map(|word| word.parse().ok()).collect();
        let reply = match name {
            "PEXPIRE" => Vec::new(),
            "DEL" => vec![(!std::mem::take(&mut elements).is_empty()).into()],
            "LLEN" | "HLEN" | "SCARD" | "XLEN" => vec![elements.len() as i64],
            "HDEL" | "SREM" | "ZREM" => vec![remove(&mut elements, &numbers)],
            "HMGET" | "ZMSCORE" => {
                numbers.iter().map(|name| value(&elements, *name).unwrap_or(NIL)).collect()
            }
            "LPOS" | "ZRANK" => vec![position(&elements, numbers[0]).map_or(NIL, |at| at as i64)],
            "RENAME" | "COPY" | "RPOPLPUSH" | "SMOVE" | "SINTER" | "GEOSEARCHSTORE" => {
                two_keys(name, &mut elements, self.0.entry(words[2].to_owned()).or_default(), &numbers)
            }
            _ if words[1].contains("string") => {
                let mut value = elements.iter().map(|element| element.0 as u8).collect();
                let reply = strings::run(name, &mut value, &numbers);
                elements = value.into_iter().map(|byte| (byte.into(), 0)).collect();
                reply
            }
            _ if name.starts_with(['L', 'R']) => list(name, &mut elements, &numbers),
            _ if name.starts_with('Z') => sorted_set(name, &mut elements, &numbers),
            _ if name.starts_with("GEO") => geo(name, &mut elements, &numbers),
            _ if name.starts_with('X') => stream(name, &mut elements, &numbers),
            _ => hash_or_set(name, &mut elements, &numbers),
        };
        self.0.insert(words[1].to_owned(), elements);
        reply
    }
}

fn position(elements: &[Element], name: i64) -> Option<usize> {
    elements.iter().position(|element| element.0 == name)
}

fn value(elements: &[Element], name: i64) -> Option<i64> {
    position(elements, name).map(|at| elements[at].1)
}

/// Returns the number of removed elements.
fn remove(elements: &mut Vec<Element>, names: &[i64]) -> i64 {
    elements.extract_if(.., |element| names.contains(&element.0)).count() as i64
}

/// Returns the number of added elements.
fn put(elements: &mut Vec<Element>, name: i64, value: i64) -> i64 {
    let found = position(elements, name);
    match found {
        Some(at) => elements[at].1 = value,
        None => elements.push((name, value)),
    }
    found.is_none().into()
}

fn increment(elements: &mut Vec<Element>, name: i64, amount: i64) -> Vec<i64> {
    let sum = value(elements, name).unwrap_or(0) + amount;
    put(elements, name, sum);
    vec![sum]
}

/// The positions from `first` to `last`, where negative ranks count from the end.
fn ranks(len: usize, first: i64, last: i64) -> Range<usize> {
    let len = len as i64;
    let [first, last] = [first, last].map(|rank| if rank < 0 { rank + len } else { rank });
    let start = first.clamp(0, len);
    start as usize..(last + 1).clamp(start, len) as usize
}

fn names(elements: impl IntoIterator<Item = Element>) -> Vec<i64> {
    elements.into_iter().map(|(name, _)| name).collect()
}

fn pairs(elements: impl IntoIterator<Item = Element>) -> Vec<i64> {
    elements.into_iter().flat_map(<[i64; 2]>::from).collect()
}

fn two_keys(name: &str, source: &mut Vec<Element>, target: &mut Vec<Element>, numbers: &[i64]) -> Vec<i64> {
    match name {
        "RENAME" if source.is_empty() => vec![ERROR],
        "RENAME" => {
            *target = std::mem::take(source);
            Vec::new()
        }
        "COPY" if source.is_empty() => vec![0],
        "COPY" => {
            target.clone_from(source);
            vec![1]
        }
        "RPOPLPUSH" => {
            vec![source.pop().inspect(|moved| target.insert(0, *moved)).map_or(NIL, |moved| moved.0)]
        }
        "SMOVE" if remove(source, numbers) == 0 => vec![0],
        "SMOVE" => {
            hash_or_set("SADD", target, numbers);
            vec![1]
        }
        "SINTER" => names(source.iter().copied().filter(|element| target.contains(element))),
        // This command names its destination first.
        "GEOSEARCHSTORE" => {
            *source = within(target, numbers);
            vec![source.len() as i64]
        }
        _ => unreachable!("{name} has no template"),
    }
}

fn list(name: &str, elements: &mut Vec<Element>, numbers: &[i64]) -> Vec<i64> {
    let len = elements.len();
    match (name, numbers) {
        ("LRANGE", &[first, last]) => names(elements[ranks(len, first, last)].to_vec()),
        ("LINDEX", &[rank]) => vec![ranks(len, rank, rank).next().map_or(NIL, |at| elements[at].0)],
        ("LPUSH" | "RPUSH", _) => {
            for number in numbers {
                elements.insert(if name == "LPUSH" { 0 } else { elements.len() }, (*number, 0));
            }
            vec![elements.len() as i64]
        }
        ("LPOP" | "RPOP", _) if len == 0 => vec![NIL],
        ("LPOP", &[count]) => names(elements.drain(ranks(len, 0, count - 1))),
        ("RPOP", &[count]) => names(elements.drain(ranks(len, -count, -1)).rev()),
        ("LSET", &[rank, new]) => {
            let Some(at) = ranks(len, rank, rank).next() else { return vec![ERROR] };
            elements[at].0 = new;
            Vec::new()
        }
        ("LREM", &[0, member]) => vec![remove(elements, &[member])],
        ("LINSERT", _) if len == 0 => vec![0],
        ("LINSERT", &[pivot, new]) => {
            let Some(at) = position(elements, pivot) else { return vec![-1] };
            elements.insert(at, (new, 0));
            vec![elements.len() as i64]
        }
        ("LTRIM", &[first, last]) => {
            *elements = elements[ranks(len, first, last)].to_vec();
            Vec::new()
        }
        _ => unreachable!("{name} has no template"),
    }
}

fn hash_or_set(name: &str, elements: &mut Vec<Element>, numbers: &[i64]) -> Vec<i64> {
    let reply = match (name, numbers) {
        ("HGETALL", _) => pairs(elements.clone()),
        ("SMEMBERS", _) => names(elements.clone()),
        ("SMISMEMBER", _) => numbers.iter().map(|member| value(elements, *member).is_some().into()).collect(),
        ("SADD", _) => vec![numbers.iter().map(|member| put(elements, *member, 0)).sum()],
        ("HSETNX", &[field, _]) if value(elements, field).is_some() => vec![0],
        ("HSET" | "HSETNX", _) => vec![numbers.chunks(2).map(|pair| put(elements, pair[0], pair[1])).sum()],
        ("HGETDEL", [_, fields @ ..]) => {
            let take = |field: &i64| position(elements, *field).map_or(NIL, |at| elements.remove(at).1);
            fields.iter().map(take).collect()
        }
        ("HINCRBY", &[field, amount]) => increment(elements, field, amount),
        _ => unreachable!("{name} has no template"),
    };
    elements.sort_unstable();
    reply
}

fn sorted_set(name: &str, elements: &mut Vec<Element>, numbers: &[i64]) -> Vec<i64> {
    let len = elements.len();
    let below = |score: i64| elements.partition_point(|element| element.1 < score);
    let scores = |min, max| below(min)..below(max + 1);
    let reply = match (name, numbers) {
        ("ZRANGE", &[first, last]) => pairs(elements[ranks(len, first, last)].to_vec()),
        ("ZCOUNT", &[min, max]) => vec![scores(min, max).len() as i64],
        ("ZRANGEBYSCORE", &[min, max]) => pairs(elements[scores(min, max)].to_vec()),
        ("ZREVRANGEBYSCORE", &[max, min, skip, count]) => {
            names(elements[scores(min, max)].iter().copied().rev().skip(skip as usize).take(count as usize))
        }
        ("ZADD", _) => vec![numbers.chunks(2).map(|pair| put(elements, pair[1], pair[0])).sum()],
        ("ZINCRBY", &[amount, member]) => increment(elements, member, amount),
        ("ZPOPMIN", &[count]) => pairs(elements.drain(ranks(len, 0, count - 1))),
        ("ZPOPMAX", &[count]) => pairs(elements.drain(ranks(len, -count, -1)).rev()),
        ("ZREMRANGEBYRANK", &[first, last]) => vec![elements.drain(ranks(len, first, last)).len() as i64],
        ("ZREMRANGEBYSCORE", &[min, max]) => {
            let range = scores(min, max);
            vec![elements.drain(range).len() as i64]
        }
        _ => unreachable!("{name} has no template"),
    };
    elements.sort_unstable_by_key(|(member, score)| (*score, *member));
    reply
}

/// The members in a circle, which the numbers give as longitude, latitude and kilometers.
fn within(elements: &[Element], circle: &[i64]) -> Vec<Element> {
    let is_within =
        |element: &Element| element.1.abs_diff(circle[0]) * KM_PER_DEGREE <= circle[2].unsigned_abs();
    elements.iter().copied().filter(is_within).collect()
}

/// Every latitude is 0.
fn geo(name: &str, elements: &mut Vec<Element>, numbers: &[i64]) -> Vec<i64> {
    let reply = match name {
        "GEOADD" => vec![numbers.chunks(3).map(|place| put(elements, place[2], place[0])).sum()],
        "GEOPOS" => {
            let point =
                |member: &i64| value(elements, *member).map_or(vec![NIL], |longitude| vec![longitude, 0]);
            numbers.iter().flat_map(point).collect()
        }
        "GEOSEARCH" => within(elements, numbers)
            .into_iter()
            .flat_map(|(member, longitude)| [member, longitude, 0])
            .collect(),
        _ => unreachable!("{name} has no template"),
    };
    elements.sort_unstable();
    reply
}

/// Every entry has the single field 0. No command removes the last entry, so that entry determines the next ID.
fn stream(name: &str, elements: &mut Vec<Element>, numbers: &[i64]) -> Vec<i64> {
    let entry = |(id, value): &Element| [*id, 0, *value];
    match (name, numbers) {
        ("XRANGE", _) => elements.iter().flat_map(entry).collect(),
        ("XREVRANGE", &[count]) => elements.iter().rev().take(count as usize).flat_map(entry).collect(),
        ("XADD", &[0, value]) => {
            let id = elements.last().map_or(1, |(id, _)| id + 1);
            elements.push((id, value));
            vec![id]
        }
        ("XTRIM", &[kept]) => {
            vec![elements.drain(..elements.len().saturating_sub(kept as usize)).len() as i64]
        }
        _ => unreachable!("{name} has no template"),
    }
}
