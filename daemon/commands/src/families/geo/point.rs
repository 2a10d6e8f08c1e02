//! Positions on the Earth, and the distances between them.

use crate::float::parse_double;
use crate::protocol::{Reply, lowercase};

/// The radius of the sphere that Redis takes the Earth for.
pub(super) const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
pub(super) const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection. An index cannot hold points that are nearer to a pole.
pub(super) const LATITUDE_MAX: f64 = 85.051_128_78;
/// Two points count as being on one meridian up to this sine of half their difference in longitude.
const SAME_MERIDIAN_SINE_MAX: f64 = 1e-15;

/// A position in degrees.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn parse(longitude: &[u8], latitude: &[u8]) -> Result<Self, Reply> {
        let (longitude, latitude) = parse_double(longitude)
            .zip(parse_double(latitude))
            .ok_or(Reply::error("ERR value is not a valid float"))?;
        Some(Self { longitude, latitude }).filter(|point| point.is_indexable()).ok_or_else(|| {
            Reply::error(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
        })
    }

    pub(super) fn is_indexable(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// The distance along a meridian to another point's latitude.
    pub(super) fn meters_to_latitude(self, other: Self) -> f64 {
        EARTH_RADIUS_METERS * (other.latitude.to_radians() - self.latitude.to_radians()).abs()
    }

    /// The great-circle distance, by the haversine formula.
    pub(super) fn meters_to(self, other: Self) -> f64 {
        let half_sine = |from: f64, to: f64| ((to.to_radians() - from.to_radians()) / 2.0).sin();
        let east = half_sine(self.longitude, other.longitude);
        if east.abs() <= SAME_MERIDIAN_SINE_MAX {
            return self.meters_to_latitude(other);
        }
        let north = half_sine(self.latitude, other.latitude);
        let cosines = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        // Rounding may exceed 1 for antipodes, and a distance that is stored as a score must not be NaN.
        let haversine = (north * north + cosines * east * east).min(1.0);
        2.0 * EARTH_RADIUS_METERS * haversine.sqrt().asin()
    }

    pub(super) fn reply(self) -> Reply {
        Reply::Array(vec![Reply::Coordinate(self.longitude), Reply::Coordinate(self.latitude)])
    }
}

/// Converts an angle. [`f64::to_degrees`] multiplies instead, which rounds differently.
pub(super) fn degrees(radians: f64) -> f64 {
    radians / 1_f64.to_radians()
}

/// A unit of length.
#[derive(Clone, Copy)]
pub(super) struct Unit {
    pub(super) meters: f64,
}

impl Unit {
    pub(super) const METER: Self = Self { meters: 1.0 };

    pub(super) fn parse(word: &[u8]) -> Result<Self, Reply> {
        let meters = match &*lowercase(word) {
            b"m" => 1.0,
            b"km" => 1000.0,
            b"ft" => 0.3048,
            b"mi" => 1609.34,
            _ => return Err(Reply::error("ERR unsupported unit provided. please use M, KM, FT, MI")),
        };
        Ok(Self { meters })
    }

    /// A distance in this unit, with four decimals. It is a string even in RESP3.
    pub(super) fn reply(self, meters: f64) -> Reply {
        let scaled = (meters / self.meters * 10_000.0).round_ties_even() as u64;
        Reply::bulk(format!("{}.{:04}", scaled / 10_000, scaled % 10_000))
    }
}
