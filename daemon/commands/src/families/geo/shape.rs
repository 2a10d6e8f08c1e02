//! The region of a search: which points it contains, and in which cells they are looked for.

use std::ops::Range;

use super::cell::{Area, Cell, DEPTH_MAX};
use super::point::{EARTH_RADIUS_METERS, Point, Unit, degrees};

/// Half the width of the Web Mercator projection.
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
/// Beyond each of these latitudes, cells are so narrow that a search takes those of one depth less.
const NARROW_LATITUDES: [f64; 2] = [66.0, 80.0];
/// The searched cells, as steps to the east and north. Results that are not sorted come in this order.
const NEIGHBORS: [(i32, i32); 9] =
    [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

/// The form of a region. Lengths are in the region's unit.
pub(super) enum Outline {
    Circle {
        radius: f64,
    },
    Box {
        width: f64,
        height: f64,
    },
    /// Its edges are straight in a plane of longitudes and latitudes, so they never cross the date line.
    Polygon(Vec<Point>),
}

pub(super) struct Shape {
    /// The point from which distances are measured.
    pub(super) center: Point,
    pub(super) outline: Outline,
    pub(super) unit: Unit,
}

/// The direction of the sum of the vertices' unit vectors.
pub(super) fn centroid(vertices: &[Point]) -> Point {
    let [x, y, z] = vertices.iter().fold([0.0; 3], |[x, y, z], vertex| {
        let [longitude, latitude] = [vertex.longitude, vertex.latitude].map(f64::to_radians);
        [x + latitude.cos() * longitude.cos(), y + latitude.cos() * longitude.sin(), z + latitude.sin()]
    });
    Point { longitude: degrees(y.atan2(x)), latitude: degrees(z.atan2((x * x + y * y).sqrt())) }
}

/// Whether a ray from the point to the east crosses an odd number of edges.
fn encloses(vertices: &[Point], point: Point) -> bool {
    let previous = vertices.last().into_iter().chain(vertices);
    let crossed = vertices.iter().zip(previous).filter(|(from, to)| {
        let offset = || {
            (to.longitude - from.longitude) * (point.latitude - from.latitude) / (to.latitude - from.latitude)
        };
        (from.latitude > point.latitude) != (to.latitude > point.latitude)
            && point.longitude < offset() + from.longitude
    });
    crossed.count() % 2 == 1
}

impl Shape {
    /// The distance in meters from the center to a point, if the shape contains it.
    pub(super) fn distance_within(&self, point: Point) -> Option<f64> {
        let meters = self.unit.meters;
        let distance = || self.center.meters_to(point);
        match &self.outline {
            Outline::Circle { radius } => Some(distance()).filter(|distance| *distance <= radius * meters),
            Outline::Box { width, height } => {
                let abreast = Point { latitude: point.latitude, ..self.center };
                let is_within = point.meters_to_latitude(self.center) <= height * meters / 2.0
                    && point.meters_to(abreast) <= width * meters / 2.0;
                is_within.then(distance)
            }
            Outline::Polygon(vertices) => encloses(vertices, point).then(distance),
        }
    }

    /// The bytes of vertices that the test of one point reads.
    pub(super) fn tested_bytes(&self) -> u64 {
        if let Outline::Polygon(vertices) = &self.outline { size_of_val(&vertices[..]) as u64 } else { 0 }
    }

    /// The area that extends this many meters to each side of the center.
    fn around_center(&self, east: f64, north: f64) -> Area {
        let Point { longitude, latitude } = self.center;
        let north = degrees(north / EARTH_RADIUS_METERS);
        // The edge that is nearer to a pole spans more degrees.
        let widest = if latitude < 0.0 { latitude - north } else { latitude + north };
        let east = degrees(east / EARTH_RADIUS_METERS / widest.to_radians().cos());
        Area {
            south_west: Point { longitude: longitude - east, latitude: latitude - north },
            north_east: Point { longitude: longitude + east, latitude: latitude + north },
        }
    }

    /// The bounding box, and the meters from the center to the farthest point.
    fn extent(&self) -> (Area, f64) {
        let meters = self.unit.meters;
        match &self.outline {
            Outline::Circle { radius } => {
                (self.around_center(radius * meters, radius * meters), radius * meters)
            }
            Outline::Box { width, height } => {
                let [east, north] = [width / 2.0, height / 2.0];
                (
                    self.around_center(east * meters, north * meters),
                    (east * east + north * north).sqrt() * meters,
                )
            }
            Outline::Polygon(vertices) => {
                let corner = |pick: fn(f64, f64) -> f64| {
                    let outer = |a: Point, b: Point| Point {
                        longitude: pick(a.longitude, b.longitude),
                        latitude: pick(a.latitude, b.latitude),
                    };
                    vertices.iter().copied().reduce(outer).unwrap_or(self.center)
                };
                let [low, high] = [corner(f64::min), corner(f64::max)];
                let corners = [
                    low,
                    high,
                    Point { latitude: high.latitude, ..low },
                    Point { latitude: low.latitude, ..high },
                ];
                let reach = corners.into_iter().map(|it| self.center.meters_to(it)).fold(0.0, f64::max);
                (Area { south_west: low, north_east: high }, reach)
            }
        }
    }

    /// The depth at which a cell is about as wide as the shape.
    fn depth(&self, reach: f64) -> u32 {
        // The bound ends the count for a reach of zero, and still leaves the last depth after all reductions.
        let doublings =
            (0..2 * DEPTH_MAX).take_while(|at| reach * ((1_u64 << at) as f64) < HALF_EQUATOR_METERS);
        let narrowings = NARROW_LATITUDES.iter().filter(|limit| self.center.latitude.abs() > **limit);
        (doublings.count().saturating_sub(1 + narrowings.count()) as u32).clamp(1, DEPTH_MAX)
    }

    /// The disjoint ranges of scores to search, in order. They are those of Valkey, even where its cells miss a part of
    /// the shape, because they decide the order of the results and the choice of `ANY`.
    pub(super) fn scores(&self) -> Vec<Range<f64>> {
        if !self.center.is_indexable() {
            // The centroid of a polygon may be too near a pole to have a cell.
            return Vec::from_iter(std::iter::once(0.0..f64::INFINITY));
        }
        let (Area { south_west: low, north_east: high }, reach) = self.extent();
        let mut depth = self.depth(reach);
        let edges = |east, north| Cell::at(self.center, depth).neighbor(east, north).area();
        let is_too_fine = edges(0, 1).north_east.latitude < high.latitude
            || edges(0, -1).south_west.latitude > low.latitude
            || edges(1, 0).north_east.longitude < high.longitude
            || edges(-1, 0).south_west.longitude > low.longitude;
        depth -= u32::from(is_too_fine && depth > 1);
        let middle = Cell::at(self.center, depth);
        let own = middle.area();
        let is_beyond_shape = |(east, north): (i32, i32)| {
            north < 0 && own.south_west.latitude < low.latitude
                || north > 0 && own.north_east.latitude > high.latitude
                || east < 0 && own.south_west.longitude < low.longitude
                || east > 0 && own.north_east.longitude > high.longitude
        };
        let needed = NEIGHBORS.into_iter().filter(|step| depth == 1 || !is_beyond_shape(*step));
        let mut cells = Vec::from_iter(needed.map(|(east, north)| middle.neighbor(east, north)));
        // At the first depth, opposite neighbors are the same cell.
        cells.dedup();
        cells.into_iter().map(Cell::scores).collect()
    }
}
