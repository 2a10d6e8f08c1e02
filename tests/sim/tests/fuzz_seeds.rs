//! The seeds of the Redis port's fuzz targets.

#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../fuzz/src/seeds.rs"]
mod seeds;
#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../fuzz/src/redis.rs"]
mod targets;

#[test]
fn parser() {
    seeds::run("parser", targets::parser);
}

#[test]
fn gateway() {
    seeds::run("gateway", targets::gateway);
}
