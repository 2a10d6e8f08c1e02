//! The client libraries whose default behavior the gateway must allow for (docs/operations/redis.md#client-libraries).

use std::time::Duration;

use haystack_wire::Instant;

use crate::limits::TIMEOUT;

/// The cluster client of Jedis resends a command after 2 s, and redis-rb does so after 1 s.
const JEDIS_TIMEOUT: Duration = Duration::from_millis(1700);
const REDIS_RB_TIMEOUT: Duration = Duration::from_millis(850);
/// A command of an unnamed client gets this much time, however old its pipeline is.
const UNNAMED_TIMEOUT_MIN: Duration = Duration::from_millis(1500);
/// A command of go-redis does not start with less time than this, since its outcome could remain unknown.
const START_TIME_MIN: Duration = Duration::from_millis(200);

/// A library, as named by `CLIENT SETINFO LIB-NAME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Library {
    /// The client may be phpredis, which sends no name, or an old release of any library.
    Unnamed,
    GoRedis,
    Ioredis,
    Jedis,
    RedisPy,
    RedisRb,
    /// Sidekiq uses redis-client, but waits 3 s for a reply.
    Sidekiq,
    Other,
}

impl Library {
    /// Libraries append details to their names in parentheses.
    pub(super) fn named(name: &str) -> Self {
        match name.split_once('(').map_or(name, |(name, _)| name) {
            "" | "phpredis" => Self::Unnamed,
            "go-redis" => Self::GoRedis,
            "ioredis" => Self::Ioredis,
            "jedis" => Self::Jedis,
            "redis-py" => Self::RedisPy,
            "redis-rb" | "redis-client" if name.contains("sidekiq") => Self::Sidekiq,
            "redis-rb" | "redis-client" => Self::RedisRb,
            _ => Self::Other,
        }
    }

    /// Whether the library closes a connection with unanswered commands only after it has given up on them.
    pub(super) const fn awaits_replies(self) -> bool {
        matches!(self, Self::GoRedis | Self::Jedis | Self::RedisPy | Self::RedisRb | Self::Sidekiq)
    }

    /// When a command that starts `now` must be answered, if the client finished sending its pipeline at `sent_at`.
    pub(super) fn deadline(self, timeout: Duration, sent_at: Instant, now: Instant) -> Instant {
        let limit = match self {
            // An operator who has raised the timeout has raised the clients' timeouts too.
            _ if timeout > TIMEOUT => now + timeout,
            // go-redis has one read deadline for a whole pipeline.
            Self::GoRedis => sent_at + TIMEOUT,
            Self::Unnamed => (sent_at + TIMEOUT).max(now + UNNAMED_TIMEOUT_MIN),
            Self::Jedis => now + JEDIS_TIMEOUT,
            Self::RedisRb => now + REDIS_RB_TIMEOUT,
            Self::Ioredis | Self::RedisPy | Self::Sidekiq | Self::Other => now + timeout,
        };
        limit.min(now + timeout)
    }

    /// Whether the rest of a pipeline must be refused, because the client is about to time out and resend all of it.
    pub(super) fn is_out_of_time(self, timeout: Duration, sent_at: Instant, now: Instant) -> bool {
        self == Self::GoRedis && timeout <= TIMEOUT && sent_at + TIMEOUT < now + START_TIME_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn deadlines_follow_the_library_unless_the_timeout_is_raised() {
        for (name, expected) in [
            ("go-redis(,go1.24)", 2700),
            ("redis-rb", 2850),
            ("", 3500),
            ("jedis", 3700),
            ("ioredis", 4700),
            ("redis-client", 2850),
            ("redis-client(sidekiq_v8.1.7)", 4700),
        ] {
            let deadline = |timeout| Library::named(name).deadline(timeout, at(0), at(2000));
            assert_eq!(deadline(TIMEOUT), at(expected), "{name}");
            assert_eq!(deadline(Duration::from_secs(4)), at(6000), "{name}");
            assert_eq!(deadline(Duration::from_millis(100)), at(2100), "{name}");
        }
    }

    #[test]
    fn only_a_pipeline_of_go_redis_runs_out_of_time() {
        assert!(!Library::GoRedis.is_out_of_time(TIMEOUT, at(0), at(2500)));
        assert!(Library::GoRedis.is_out_of_time(TIMEOUT, at(0), at(2501)));
        assert!(!Library::GoRedis.is_out_of_time(2 * TIMEOUT, at(0), at(60_000)));
        assert!(!Library::Unnamed.is_out_of_time(TIMEOUT, at(0), at(60_000)));
    }
}
