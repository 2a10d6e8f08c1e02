//! Geospatial indexes: sorted sets whose scores are the [cells](cell) of their members' positions.
//!
//! Results must equal those of Valkey down to the last digit, so the order of floating-point operations matters throughout.

mod cell;
mod nearest;
mod point;
mod query;
mod search;
mod shape;

use bytes::Bytes;

use super::sorted_set::add::{Flags, put_all};
use super::sorted_set::members::{open, score};
use crate::buffer::{Collection, WriteBuffer, costs};
use crate::event_classes::SORTED_SET;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::{Members, Names, Rows};
use crate::family::{Definition, Keys, Prefetch, Request, command};
use crate::protocol::{Reply, SYNTAX, lowercase};
use cell::Cell;
use point::{Point, Unit};
use search::search;

const SEARCHED: Prefetch = Rows(search::prefetch);
const SOURCE_AND_DESTINATION: Keys =
    Keys::FirstAndOptions { named: query::destination, prefixes: |_| Vec::new() };

pub(super) static COMMANDS: &[Definition] = &[
    command("geoadd", -5, Write, Members(3), geoadd),
    command("geodist", -4, Read, Names(1), geodist),
    command("geohash", -2, Read, Names(1), geohash),
    command("geopos", -2, Read, Names(1), geopos),
    command("georadius", -6, ReadWrite, SEARCHED, search)
        .with_keys(SOURCE_AND_DESTINATION)
        .notifies(SORTED_SET, "georadiusstore"),
    command("georadius_ro", -6, Read, SEARCHED, search),
    command("georadiusbymember", -5, ReadWrite, SEARCHED, search)
        .with_keys(SOURCE_AND_DESTINATION)
        .notifies(SORTED_SET, "georadiusstore"),
    command("georadiusbymember_ro", -5, Read, SEARCHED, search),
    command("geosearch", -7, Read, SEARCHED, search),
    command("geosearchstore", -8, ReadWrite, SEARCHED, search)
        .with_keys(Keys::Between(1, 2))
        .notifies(SORTED_SET, "geosearchstore"),
];

fn position(set: &mut Collection<'_>, member: &Bytes) -> Option<Point> {
    score(set, member).map(cell::position)
}

/// The score of a member at these coordinates.
pub(crate) fn parse_score(longitude: &[u8], latitude: &[u8]) -> Result<f64, Reply> {
    Point::parse(longitude, latitude).map(|point| Cell::at(point, cell::DEPTH_MAX).scores().start)
}

fn geoadd(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut flags = Flags::default();
    let mut words = &request.words[2..];
    while let [word, rest @ ..] = words {
        match &*lowercase(word) {
            b"nx" => flags.nx = true,
            b"xx" => flags.xx = true,
            b"ch" => flags.ch = true,
            _ => break,
        }
        words = rest;
    }
    let (places @ [_, ..], []) = words.as_chunks() else { return Err(SYNTAX) };
    if flags.nx && flags.xx {
        return Err(SYNTAX);
    }
    let scores = places.iter().map(|[longitude, latitude, _]| parse_score(longitude, latitude));
    let scores: Vec<f64> = scores.collect::<Result<_, _>>()?;
    put_all(request, buffer, &flags, places.iter().map(|[.., member]| member).zip(scores))
}

fn geodist(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let unit = match &request.words[4..] {
        [] => Unit::METER,
        [unit] => Unit::parse(unit)?,
        _ => return Err(SYNTAX),
    };
    let mut set = open(request, buffer)?;
    let [from, to] = [2, 3].map(|at| position(&mut set, &request.words[at]));
    Ok(from.zip(to).map_or(Reply::Nil, |(from, to)| unit.reply(from.meters_to(to))))
}

fn geohash(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut set = open(request, buffer)?;
    let hashes = request.words[2..].iter().map(|member| position(&mut set, member).map(cell::geohash));
    Ok(Reply::Array(hashes.map(|hash| hash.map_or(Reply::Nil, Reply::bulk)).collect()))
}

fn geopos(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let members = &request.words[2..];
    buffer.allocate(2 * members.len() * costs::REPLY_ELEMENT)?;
    let mut set = open(request, buffer)?;
    let points = members.iter().map(|member| position(&mut set, member));
    Ok(Reply::Array(points.map(|point| point.map_or(Reply::NilArray, Point::reply)).collect()))
}
