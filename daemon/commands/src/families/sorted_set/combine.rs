//! `ZUNION`, `ZINTER`, `ZDIFF` and their variants.

use bytes::Bytes;
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::message::rows::Type;

use super::members;
use crate::buffer::WriteBuffer;
use crate::families::algebra::{self, Aggregate, Operation, Source};
use crate::family::Request;
use crate::float::parse_double;
use crate::protocol::{Reply, SYNTAX, lowercase};

/// Parses `numkeys key...` at position `at`, and returns the sources and the remaining words.
fn sources<'a>(
    request: &'a Request,
    buffer: &mut WriteBuffer,
    at: usize,
) -> Result<(Vec<Source>, &'a [Bytes]), Reply> {
    let Ok(count @ 1..) = usize::try_from(request.integer(at)?) else {
        let name = request.definition.name;
        return Err(Reply::error(format!("ERR at least 1 input key is needed for '{name}' command")));
    };
    let options = request.words[at + 1..].get(count..).ok_or(SYNTAX)?;
    Ok((algebra::sources(buffer, &request.keys[at - 1..], Type::SortedSet)?, options))
}

/// The resulting members, and whether the request asks for their scores.
fn combine(
    request: &Request,
    buffer: &mut WriteBuffer,
    operation: Operation,
    is_stored: bool,
) -> Result<(Vec<Scored>, bool), Reply> {
    let (mut sources, options) = sources(request, buffer, if is_stored { 2 } else { 1 })?;
    let mut options = options.iter();
    let mut aggregate = algebra::sum as Aggregate;
    let mut has_scores = false;
    while let Some(option) = options.next() {
        match &*lowercase(option) {
            b"withscores" if !is_stored => has_scores = true,
            _ if operation == Operation::Difference => return Err(SYNTAX),
            b"weights" if options.len() >= sources.len() => {
                for (source, weight) in sources.iter_mut().zip(&mut options) {
                    source.weight =
                        parse_double(weight).ok_or(Reply::error("ERR weight value is not a float"))?;
                }
            }
            b"aggregate" => match &*lowercase(options.next().ok_or(SYNTAX)?) {
                b"sum" => aggregate = algebra::sum,
                b"min" => aggregate = f64::min,
                b"max" => aggregate = f64::max,
                _ => return Err(SYNTAX),
            },
            _ => return Err(SYNTAX),
        }
    }
    Ok((operation.apply(buffer, sources, aggregate)?, has_scores))
}

pub(super) fn list(
    request: &Request,
    buffer: &mut WriteBuffer,
    operation: Operation,
) -> Result<Reply, Reply> {
    let (result, has_scores) = combine(request, buffer, operation, false)?;
    Ok(members::listing(members::sorted(result).into_iter(), has_scores))
}

pub(super) fn store(
    request: &Request,
    buffer: &mut WriteBuffer,
    operation: Operation,
) -> Result<Reply, Reply> {
    let (result, _) = combine(request, buffer, operation, true)?;
    members::store(buffer, request.key(1), result)
}

pub(super) fn zintercard(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (sources, options) = sources(request, buffer, 1)?;
    algebra::count_intersection(buffer, sources, algebra::parse_limit(options)?)
}
