//! The arguments of `GEOSEARCH`, `GEORADIUS` and their variants, which are checked in the same order as in Valkey.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::parse_number;

use super::point::{Point, Unit};
use super::shape::{Outline, Shape, centroid};
use crate::context::integer;
use crate::float::parse_double;
use crate::protocol::{Reply, SYNTAX, echoed, lowercase};

const VERTICES_MIN: usize = 3;

/// The syntax that a command's name implies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Radius { is_by_member: bool, may_store: bool },
    Search,
    SearchStore,
}

impl Form {
    fn of(words: &[Bytes]) -> Self {
        match &*lowercase(&words[0]) {
            b"geosearch" => Self::Search,
            b"geosearchstore" => Self::SearchStore,
            name => Self::Radius {
                is_by_member: name.starts_with(b"georadiusbymember"),
                may_store: !name.ends_with(b"_ro"),
            },
        }
    }

    /// The position of the first option.
    const fn options(self) -> usize {
        match self {
            Self::Radius { is_by_member: false, .. } => 6,
            Self::Radius { .. } => 5,
            Self::Search => 2,
            Self::SearchStore => 3,
        }
    }
}

/// The position of the searched key.
pub(super) fn source(words: &[Bytes]) -> usize {
    if Form::of(words) == Form::SearchStore { 2 } else { 1 }
}

/// The position of the key that `GEORADIUS` or `GEORADIUSBYMEMBER` stores to. Of several, the last one counts.
pub(super) fn destination(words: &[Bytes]) -> Range<usize> {
    let mut found = 0..0;
    let mut at = Form::of(words).options();
    while at + 1 < words.len() {
        if let b"store" | b"storedist" = &*lowercase(&words[at]) {
            at += 1;
            found = at..at + 1;
        }
        at += 1;
    }
    found
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    NearestFirst,
    FarthestFirst,
}

/// What a search does with the members that it finds.
#[derive(Default)]
pub(super) struct Options {
    pub(super) order: Option<Order>,
    pub(super) count: Option<u64>,
    /// Whether the search stops once it has found `count` members.
    pub(super) is_any: bool,
    pub(super) has_distance: bool,
    pub(super) has_hash: bool,
    pub(super) has_position: bool,
    /// The position among the words of the key that gets the results.
    pub(super) destination: Option<usize>,
    /// Whether the stored scores are distances instead of positions.
    pub(super) stores_distances: bool,
}

impl Options {
    pub(super) const fn has_details(&self) -> bool {
        self.has_distance || self.has_hash || self.has_position
    }
}

/// Looks a member up. It returns `None` if the key is absent, and fails if only the member is.
pub(super) type Locate<'a> = &'a mut dyn FnMut(&Bytes) -> Result<Option<Point>, Reply>;

/// The option that has given the center.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Member,
    Coordinates,
    Polygon,
}

/// The parts of a shape that have been parsed. An option may be repeated, but excludes its alternatives.
#[derive(Default)]
struct Parts {
    center: Option<(Origin, Point)>,
    outline: Option<(Outline, Unit)>,
}

impl Parts {
    fn allows(&self, origin: Origin) -> bool {
        self.center.is_none_or(|(earlier, _)| earlier == origin)
    }

    /// Parses an option that describes the shape, and returns the number of its arguments.
    fn parse(&mut self, option: &[u8], rest: &[Bytes], locate: Locate<'_>) -> Result<usize, Reply> {
        match (option, rest, &self.outline) {
            (b"frommember", [member, ..], _) if self.allows(Origin::Member) => {
                self.center = Some((Origin::Member, locate(member)?.unwrap_or_default()));
                Ok(1)
            }
            (b"fromlonlat", [longitude, latitude, ..], _) if self.allows(Origin::Coordinates) => {
                self.center = Some((Origin::Coordinates, Point::parse(longitude, latitude)?));
                Ok(2)
            }
            (b"byradius", [radius, unit, ..], None | Some((Outline::Circle { .. }, _))) => {
                self.outline = Some(circle(radius, unit)?);
                Ok(2)
            }
            (b"bybox", [width, height, unit, ..], None | Some((Outline::Box { .. }, _))) => {
                let width = parse_double(width).ok_or(Reply::error("ERR need numeric width"))?;
                let height = parse_double(height).ok_or(Reply::error("ERR need numeric height"))?;
                if width < 0.0 || height < 0.0 {
                    return Err(Reply::error("ERR height or width cannot be negative"));
                }
                self.outline = Some((Outline::Box { width, height }, Unit::parse(unit)?));
                Ok(3)
            }
            (b"bypolygon", [count, _, ..], None | Some((Outline::Polygon(_), _)))
                if self.allows(Origin::Polygon) =>
            {
                let vertices = vertices(count, &rest[1..])?;
                let arguments = 1 + 2 * vertices.len();
                self.center = Some((Origin::Polygon, centroid(&vertices)));
                self.outline = Some((Outline::Polygon(vertices), Unit::METER));
                Ok(arguments)
            }
            _ => Err(SYNTAX),
        }
    }

    fn finish(self, command: &[u8]) -> Result<Shape, Reply> {
        let missing = |options: &str| {
            Reply::error(format!("ERR exactly one of {options} can be specified for {}", echoed(command)))
        };
        let (_, center) = self.center.ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
        let (outline, unit) = self.outline.ok_or_else(|| missing("BYRADIUS, BYBOX and BYPOLYGON"))?;
        Ok(Shape { center, outline, unit })
    }
}

fn circle(radius: &[u8], unit: &[u8]) -> Result<(Outline, Unit), Reply> {
    let radius = parse_double(radius).ok_or(Reply::error("ERR need numeric radius"))?;
    if radius < 0.0 {
        return Err(Reply::error("ERR radius cannot be negative"));
    }
    Ok((Outline::Circle { radius }, Unit::parse(unit)?))
}

fn vertices(count: &[u8], words: &[Bytes]) -> Result<Vec<Point>, Reply> {
    let count = parse_number(count).and_then(|count| i32::try_from(count).ok());
    let count = usize::try_from(count.ok_or(Reply::error("ERR invalid number of vertices"))?).unwrap_or(0);
    let pairs = words.as_chunks().0.get(..count).filter(|_| count >= VERTICES_MIN);
    let pairs = pairs.ok_or(Reply::error("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"))?;
    pairs.iter().map(|[longitude, latitude]| Point::parse(longitude, latitude)).collect()
}

/// Parses a request with the right number of words. If the key is absent, the shape has no meaning.
pub(super) fn parse(words: &[Bytes], locate: Locate<'_>) -> Result<(Shape, Options), Reply> {
    let form = Form::of(words);
    let mut parts = Parts::default();
    let mut options = Options::default();
    match form {
        Form::Radius { is_by_member: false, .. } => {
            parts.center = Some((Origin::Coordinates, Point::parse(&words[2], &words[3])?));
            parts.outline = Some(circle(&words[4], &words[5])?);
        }
        Form::Radius { .. } => {
            let center = locate(&words[2])?;
            parts.center = Some((Origin::Member, center.unwrap_or_default()));
            // Redis does not check the radius if the key is absent.
            let unchecked = Ok((Outline::Circle { radius: 0.0 }, Unit::METER));
            parts.outline = Some(center.map_or(unchecked, |_| circle(&words[3], &words[4]))?);
        }
        Form::Search => {}
        Form::SearchStore => options.destination = Some(1),
    }
    let mut at = form.options();
    while let [option, rest @ ..] = &words[at..] {
        at += 1;
        match (&*lowercase(option), rest, form) {
            (b"withdist", ..) => options.has_distance = true,
            (b"withhash", ..) => options.has_hash = true,
            (b"withcoord", ..) => options.has_position = true,
            (b"any", ..) => options.is_any = true,
            (b"asc", ..) => options.order = Some(Order::NearestFirst),
            (b"desc", ..) => options.order = Some(Order::FarthestFirst),
            (b"count", [count, ..], _) => {
                let count = u64::try_from(integer(count)?).ok().filter(|count| *count > 0);
                options.count = Some(count.ok_or(Reply::error("ERR COUNT must be > 0"))?);
                at += 1;
            }
            (option @ (b"store" | b"storedist"), [_, ..], Form::Radius { may_store: true, .. }) => {
                options.destination = Some(at);
                options.stores_distances = option == b"storedist";
                at += 1;
            }
            (b"storedist", _, Form::SearchStore) => options.stores_distances = true,
            (_, _, Form::Radius { .. }) => return Err(SYNTAX),
            (option, ..) => at += parts.parse(option, rest, locate)?,
        }
    }
    if options.destination.is_some() && options.has_details() {
        let subject = if form == Form::SearchStore { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
        return Err(Reply::error(format!(
            "ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        )));
    }
    let shape = parts.finish(&words[0])?;
    if options.is_any && options.count.is_none() {
        return Err(Reply::error("ERR the ANY argument requires COUNT argument"));
    }
    if options.count.is_some() && !options.is_any {
        options.order.get_or_insert(Order::NearestFirst);
    }
    Ok((shape, options))
}
