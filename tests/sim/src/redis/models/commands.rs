//! Draws commands from templates, in which lowercase words are placeholders.

use haystack_kit::Dice;
use haystack_wire::message::patch::WHOLE_BYTES_MAX;

use crate::redis::histories::plain::KM_PER_DEGREE;

/// The most elements that one command adds. It exceeds both the rows that a first read returns and those of a tree's leaf.
pub(super) const BULK_MAX: u64 = 200;

/// The templates of one type.
struct Family {
    /// The name of the type's two keys, without the last digit.
    name: &'static str,
    /// The first read returns the whole collection.
    reads: &'static [&'static str],
    writes: &'static [&'static str],
}

const FAMILIES: [Family; 7] = [
    Family {
        name: "list",
        reads: &["LRANGE key 0 -1", "LRANGE key ranks", "LINDEX key rank", "LLEN key", "LPOS key member"],
        writes: &[
            "RPUSH key members",
            "LPUSH key members",
            "LPOP key count",
            "RPOP key count",
            "LSET key rank member",
            "LREM key 0 member",
            "LINSERT key BEFORE member member",
            "LTRIM key count 400",
            "RPOPLPUSH key other",
        ],
    },
    Family {
        name: "hash",
        reads: &["HGETALL key", "HMGET key member member member", "HLEN key"],
        writes: &[
            "HSET key pairs",
            "HDEL key member member",
            "HGETDEL key FIELDS 2 member member",
            "HINCRBY key member count",
            "HSETNX key member member",
        ],
    },
    Family {
        name: "set",
        reads: &["SMEMBERS key", "SMISMEMBER key members", "SCARD key", "SINTER key other"],
        writes: &["SADD key members", "SREM key member member", "SMOVE key other member"],
    },
    Family {
        name: "zset",
        reads: &[
            "ZRANGE key 0 -1 WITHSCORES",
            "ZRANGE key ranks WITHSCORES",
            "ZRANK key member",
            "ZMSCORE key member member",
            "ZCOUNT key scores",
            "ZRANGEBYSCORE key scores WITHSCORES",
            "ZREVRANGEBYSCORE key member 0 LIMIT count count",
        ],
        writes: &[
            "ZADD key pairs",
            "ZADD key pairs",
            "ZREM key member member",
            "ZINCRBY key count member",
            "ZPOPMIN key count",
            "ZPOPMAX key count",
            "ZREMRANGEBYRANK key ranks",
            "ZREMRANGEBYSCORE key scores",
        ],
    },
    Family {
        name: "stream",
        reads: &["XRANGE key - +", "XREVRANGE key + - COUNT count", "XLEN key"],
        writes: &["XADD key 0-* 0 member", "XADD key 0-* 0 member", "XTRIM key MAXLEN count"],
    },
    Family {
        name: "string",
        reads: &[
            "GET key",
            "STRLEN key",
            "GETBIT key bit",
            "GETRANGE key bytes",
            "GETRANGE key tail",
            "BITCOUNT key bytes",
        ],
        writes: &[
            "SETBIT key bit 1",
            "SETBIT key bit 0",
            "SETRANGE key byte member",
            "APPEND key member",
            "BITFIELD key INCRBY u13 bit count",
            "RENAME key other",
        ],
    },
    Family {
        name: "geo",
        reads: &[
            "GEOSEARCH key FROMLONLAT 0 0 BYRADIUS 30000 km WITHCOORD",
            "GEOSEARCH key FROMLONLAT point BYRADIUS radius km WITHCOORD",
            "GEOPOS key member member",
        ],
        writes: &[
            "GEOADD key places",
            "GEOADD key places",
            "ZREM key member member",
            "GEOSEARCHSTORE key other FROMLONLAT point BYRADIUS radius km",
        ],
    },
];

/// Commands that replace whole collections. No command reads the scratch key, since the model has no clock.
const REPLACEMENTS: [&str; 6] = [
    "DEL key",
    "RENAME key other",
    "RENAME other key",
    "COPY key other REPLACE",
    "COPY key scratch REPLACE",
    "PEXPIRE scratch count",
];

/// All members have four digits, so they sort alike as numbers and as text.
fn member(dice: &mut Dice) -> u64 {
    dice.range(1_000, 1_400)
}

fn elements(dice: &mut Dice) -> u64 {
    if dice.coin() { dice.range(BULK_MAX / 2, BULK_MAX) } else { dice.range(1, 3) }
}

fn members(dice: &mut Dice, per_element: u64) -> String {
    (0..elements(dice) * per_element).map(|_| member(dice).to_string()).collect::<Vec<_>>().join(" ")
}

/// All points lie on the equator at whole degrees, so the model needs no trigonometry.
fn point(dice: &mut Dice) -> String {
    format!("{} 0", dice.below(90))
}

fn places(dice: &mut Dice) -> String {
    (0..elements(dice)).map(|_| format!("{} {}", point(dice), member(dice))).collect::<Vec<_>>().join(" ")
}

pub(super) fn draw(dice: &mut Dice, prefix: &str, may_write: bool) -> String {
    let family = &FAMILIES[dice.weighted(&[4, 2, 2, 4, 1, 3, 1]).unwrap_or(0)];
    let templates = match dice.below(20) {
        0 if may_write => &REPLACEMENTS,
        1..14 if may_write => family.writes,
        _ => family.reads,
    };
    // One key gets most commands, so that they often meet the uncommitted changes of their own batch.
    let key = u8::from(dice.chance(150_000));
    let words = templates[dice.index(templates.len())].split(' ').map(|word| {
        let rank = dice.below(500) as i64 - 250;
        let score = member(dice);
        let count = dice.magnitude(1, 30);
        // The offsets lie close together, around the length from which a string is used in parts.
        let byte = WHOLE_BYTES_MAX as u64 - 10 + score % 40;
        match word {
            "byte" => byte.to_string(),
            "bit" => (8 * byte + count % 8).to_string(),
            "bytes" => format!("{byte} {}", byte + count),
            "tail" => format!("-{count} -1"),
            "key" => format!("{prefix}{}{key}", family.name),
            "other" => format!("{prefix}{}{}", family.name, 1 - key),
            "scratch" => format!("{prefix}scratch"),
            "member" => member(dice).to_string(),
            "members" => members(dice, 1),
            "pairs" => members(dice, 2),
            "point" => point(dice),
            "places" => places(dice),
            // The circle ends halfway between two points.
            "radius" => (count * KM_PER_DEGREE + KM_PER_DEGREE / 2).to_string(),
            "count" => count.to_string(),
            "rank" => rank.to_string(),
            "ranks" => format!("{rank} {}", rank + count as i64),
            "scores" => format!("{score} {}", score + count),
            _ => word.to_owned(),
        }
    });
    words.collect::<Vec<_>>().join(" ")
}

pub(super) fn whole_reads(prefix: &str) -> impl Iterator<Item = String> {
    FAMILIES.iter().flat_map(move |Family { name, reads, .. }| {
        [0, 1].map(|key| reads[0].replace("key", &format!("{prefix}{name}{key}")))
    })
}
