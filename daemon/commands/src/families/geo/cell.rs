//! The geohash grid. Each depth halves the columns and rows of the one before.
//!
//! A score interleaves the bits of the column and the row at the last depth, so each cell is one range of scores.

use std::ops::Range;

use super::point::{LATITUDE_MAX, LONGITUDE_MAX, Point};

/// The depth whose cells the scores identify. They are about 0.6 m wide.
pub(super) const DEPTH_MAX: u32 = 26;
const GEOHASH_DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";

/// A rectangle of the grid. As in Redis, the largest longitude and latitude lie in an extra column and row beyond it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cell {
    column: u32,
    row: u32,
    depth: u32,
}

/// The region between two corners.
#[derive(Clone, Copy)]
pub(super) struct Area {
    pub(super) south_west: Point,
    pub(super) north_east: Point,
}

/// The column or row of a coordinate between `-max` and `max`.
fn index(coordinate: f64, max: f64, depth: u32) -> u32 {
    ((coordinate + max) / (2.0 * max) * f64::from(1 << depth)) as u32
}

/// Moves each bit to twice its position.
const fn spread(bits: u32) -> u64 {
    let mut bits = bits as u64;
    bits = (bits | bits << 16) & 0x0000_ffff_0000_ffff;
    bits = (bits | bits << 8) & 0x00ff_00ff_00ff_00ff;
    bits = (bits | bits << 4) & 0x0f0f_0f0f_0f0f_0f0f;
    bits = (bits | bits << 2) & 0x3333_3333_3333_3333;
    (bits | bits << 1) & 0x5555_5555_5555_5555
}

/// The inverse of [`spread`]. It ignores the bits at odd positions.
const fn gather(mut bits: u64) -> u32 {
    bits &= 0x5555_5555_5555_5555;
    bits = (bits | bits >> 1) & 0x3333_3333_3333_3333;
    bits = (bits | bits >> 2) & 0x0f0f_0f0f_0f0f_0f0f;
    bits = (bits | bits >> 4) & 0x00ff_00ff_00ff_00ff;
    bits = (bits | bits >> 8) & 0x0000_ffff_0000_ffff;
    (bits | bits >> 16) as u32
}

impl Cell {
    pub(super) fn at(point: Point, depth: u32) -> Self {
        let column = index(point.longitude, LONGITUDE_MAX, depth);
        Self { column, row: index(point.latitude, LATITUDE_MAX, depth), depth }
    }

    const fn bits(self) -> u64 {
        spread(self.column) << 1 | spread(self.row)
    }

    /// The scores of the points in this cell.
    pub(super) fn scores(self) -> Range<f64> {
        let score = |bits: u64| (bits << (2 * (DEPTH_MAX - self.depth))) as f64;
        score(self.bits())..score(self.bits() + 1)
    }

    /// The cell that lies this many columns to the east and rows to the north. The grid wraps around in both directions.
    pub(super) fn neighbor(self, east: i32, north: i32) -> Self {
        let shift = |index: u32, by: i32| match by {
            0 => index,
            _ => index.wrapping_add_signed(by) % (1 << self.depth),
        };
        Self { column: shift(self.column, east), row: shift(self.row, north), ..self }
    }

    pub(super) fn area(self) -> Area {
        let edge = |index: f64, max: f64| index / f64::from(1 << self.depth) * (2.0 * max) - max;
        let corner = |offset: f64| Point {
            longitude: edge(f64::from(self.column) + offset, LONGITUDE_MAX),
            latitude: edge(f64::from(self.row) + offset, LATITUDE_MAX),
        };
        Area { south_west: corner(0.0), north_east: corner(1.0) }
    }
}

/// The point that a score stands for: the center of its cell.
pub(super) fn position(score: f64) -> Point {
    // `ZADD` can store any score. One that is out of range is converted as in Redis on x86-64.
    let bits = match score {
        ..0.0 => (score as i64).cast_unsigned(),
        _ if score < u64::MAX as f64 => score as u64,
        _ => 0,
    };
    let Area { south_west, north_east } =
        Cell { column: gather(bits >> 1), row: gather(bits), depth: DEPTH_MAX }.area();
    Point {
        longitude: ((south_west.longitude + north_east.longitude) / 2.0).min(LONGITUDE_MAX),
        latitude: ((south_west.latitude + north_east.latitude) / 2.0).min(LATITUDE_MAX),
    }
}

/// The standard geohash, whose grid reaches the poles. As in Redis, it has ten significant digits and a final zero.
pub(super) fn geohash(point: Point) -> Vec<u8> {
    let bits = Cell { row: index(point.latitude, 90.0, DEPTH_MAX), ..Cell::at(point, DEPTH_MAX) }.bits();
    let digits = (1..=10).map(|digit| GEOHASH_DIGITS[(bits >> (2 * DEPTH_MAX - 5 * digit)) as usize % 32]);
    digits.chain(*b"0").collect()
}
