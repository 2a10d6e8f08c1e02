//! The daemons' date and deadlines, compared with the test's own clock. All times are milliseconds.
//!
//! A command takes effect between two readings of that clock. Load only moves the readings apart, which weakens a check but
//! cannot fail it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haystack_client::{BlockingClient, Ttl};
use haystack_e2e::poll;

use super::Subject;
use crate::redis_port::Store;
use crate::redis_port::raw::{Frame, Raw, ask, run};

/// The test, the gateway and the leader each round to milliseconds.
const ROUNDING: i64 = 5;
/// How late a key may expire (docs/concepts/consistency.md#expiry).
const DELAY_MAX: i64 = 250;
/// How late it may expire after an outage.
const OUTAGE_DELAY_MAX: i64 = 1500;
/// A time to live that outlasts the test.
const LONG: i64 = 3_600_000;

/// The commands that give the key `@`, or its field `f`, a time to live or a date. `None` is the native client's put.
const SETTERS: [Option<&str>; 7] = [
    None,
    Some("SET @ v EX ttl_s"),
    Some("SET @ v EXAT date_s"),
    Some("SET @ v PXAT date_ms"),
    Some("HSETEX @ EX ttl_s FIELDS 1 f v"),
    Some("HSETEX @ EXAT date_s FIELDS 1 f v"),
    Some("HSETEX @ PXAT date_ms FIELDS 1 f v"),
];

#[expect(clippy::disallowed_methods, reason = "the daemons are compared with the host's clock")]
fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64
}

/// The bounds of an instant.
#[derive(Clone, Copy)]
struct Span {
    earliest: i64,
    latest: i64,
}

impl Span {
    /// Runs a command, and returns its result and the time within which it took effect.
    fn of<T>(command: impl FnOnce() -> T) -> (T, Self) {
        let earliest = now();
        let result = command();
        (result, Self { earliest, latest: now() })
    }

    const fn plus(self, duration: i64) -> Self {
        Self { earliest: self.earliest + duration, latest: self.latest + duration }
    }

    const fn width(self) -> i64 {
        self.latest - self.earliest
    }

    /// The least time by which this instant is later than `other`. It is negative if this one is earlier, and 0 if both may
    /// be the same.
    fn later_than(self, other: Self) -> i64 {
        (self.earliest - other.latest).max(0) + (self.latest - other.earliest).min(0)
    }
}

/// The integer in a reply about a key, or about one field.
fn integer(reply: &Frame) -> i64 {
    let line = &reply.items.first().unwrap_or(reply).line;
    line.strip_prefix(':').and_then(|digits| digits.parse().ok()).unwrap_or_else(|| panic!("{reply}"))
}

/// A key or a field that expires.
pub(super) struct Deadline {
    key: String,
    is_field: bool,
    /// The date, if the command named one.
    date: Option<i64>,
    due: Span,
    /// How the deadline was set, for messages.
    origin: String,
}

impl Deadline {
    /// Sets a deadline in each way through each daemon. `ttl` is a whole number of seconds.
    fn set_all(store: &Store, prefix: &str, ttl: i64) -> Vec<Self> {
        let client = BlockingClient::connect(store.cluster.client()).unwrap();
        let mut deadlines = Vec::new();
        for daemon in 0..store.ports.len() {
            let redis = &mut store.raw(daemon);
            for setter in SETTERS {
                let key = format!("{prefix}{}", deadlines.len());
                deadlines.push(match setter {
                    Some(template) => Self::set(redis, daemon, key, template, ttl),
                    None => Self::put(&client, key, ttl),
                });
            }
        }
        deadlines
    }

    fn put(client: &BlockingClient, key: String, ttl: i64) -> Self {
        let (_, span) =
            Span::of(|| client.put_with_ttl(&key, "v", Duration::from_millis(ttl as u64)).unwrap());
        Self { key, is_field: false, date: None, due: span.plus(ttl), origin: "a native put".to_owned() }
    }

    fn set(redis: &mut Raw, daemon: usize, key: String, template: &str, ttl: i64) -> Self {
        let date = (now() + ttl) / 1000 * 1000;
        let command = template
            .replace('@', &key)
            .replace("ttl_s", &(ttl / 1000).to_string())
            .replace("date_s", &(date / 1000).to_string())
            .replace("date_ms", &date.to_string());
        let (reply, span) = Span::of(|| ask(redis, &command));
        assert!(["+OK", ":1"].contains(&&*reply), "{command}: {reply}");
        let date = template.contains("date").then_some(date);
        // A date travels to the leader as a remaining time, so the duration of the command may be added to it.
        let due = date.map_or(span.plus(ttl), |date| Span { earliest: date, latest: date + span.width() });
        let origin = format!("`{template}` through daemon {daemon}");
        Self { key, is_field: template.starts_with('H'), date, due, origin }
    }

    /// Runs a command on the key, or its counterpart on the field.
    fn ask(&self, redis: &mut Raw, name: &str) -> (i64, Span) {
        let key = &self.key;
        let command =
            if self.is_field { format!("H{name} {key} FIELDS 1 f") } else { format!("{name} {key}") };
        Span::of(|| integer(&run(redis, &command)))
    }

    /// How late the deadline is, according to each way of asking for it.
    fn lateness(&self, client: &BlockingClient, daemons: &mut [Raw]) -> Vec<(String, i64)> {
        let mut reports = Vec::new();
        for (daemon, redis) in daemons.iter_mut().enumerate() {
            let (remaining, span) = self.ask(redis, "PTTL");
            reports.push((format!("PTTL through daemon {daemon}"), span.plus(remaining)));
            let (date, span) = self.ask(redis, "PEXPIRETIME");
            // A date that was given returns as it was. Any other is computed from the remaining time during the command.
            let error = if self.date.is_some() { 0 } else { span.width() };
            let reported = Span { earliest: date - error, latest: date + error };
            reports.push((format!("PEXPIRETIME through daemon {daemon}"), reported));
            if let Some(given) = self.date {
                let dates = [date, 1000 * self.ask(redis, "EXPIRETIME").0];
                assert_eq!(dates, [given; 2], "the date of {}, through daemon {daemon}", self.origin);
            }
        }
        if !self.is_field {
            let (ttl, span) = Span::of(|| client.ttl(&self.key).unwrap());
            let Ttl::Remaining(remaining) = ttl else { panic!("{}: {ttl:?}", self.origin) };
            reports.push(("the native client".to_owned(), span.plus(remaining.as_millis() as i64)));
        }
        let late = |(source, due): (String, Span)| {
            (format!("{}, by {source}", self.origin), due.later_than(self.due))
        };
        reports.into_iter().map(late).collect()
    }
}

fn connect_all(store: &Store) -> Vec<Raw> {
    (0..store.ports.len()).map(|daemon| store.raw(daemon)).collect()
}

/// Checks that none of the deadlines is early, and returns the latest with its lateness.
fn latest(subject: &Subject, deadlines: &[Deadline]) -> (String, i64) {
    let client = subject.client();
    let mut daemons = connect_all(&subject.store);
    let mut reports = Vec::from_iter(deadlines.iter().flat_map(|it| it.lateness(&client, &mut daemons)));
    reports.sort_by_key(|(_, lateness)| *lateness);
    let (source, lateness) = &reports[0];
    assert!(*lateness >= -ROUNDING, "the deadline of {source} is {} ms early", -lateness);
    reports.pop().unwrap()
}

/// Sets deadlines that outlast the test.
pub(super) fn set_long(store: &Store) -> Vec<Deadline> {
    Deadline::set_all(store, "old/", LONG)
}

/// Checks the date of TIME, of a script's TIME, and of a new stream entry.
pub(super) fn check_date(subject: &Subject) {
    for (daemon, redis) in connect_all(&subject.store).iter_mut().enumerate() {
        let add = format!("XADD date/{daemon} * f v");
        for command in ["TIME", "EVAL return(redis.call('time')) 0", &add] {
            let (reply, span) = Span::of(|| run(redis, command));
            let number = |text: &str| text.parse::<i64>().unwrap_or_else(|_| panic!("{command}: {reply}"));
            let date = match &reply.items[..] {
                [seconds, micros] => number(&seconds.body) * 1000 + number(&micros.body) / 1000,
                _ => number(reply.body.trim_end_matches("-0")),
            };
            let ahead = Span { earliest: date, latest: date }.later_than(span);
            assert!(
                ahead.abs() <= ROUNDING,
                "the date of `{command}` on daemon {daemon} is off by {ahead} ms"
            );
        }
    }
}

pub(super) fn check_new(subject: &Subject) {
    let (source, lateness) = latest(subject, &Deadline::set_all(&subject.store, "new/", LONG / 6));
    assert!(lateness <= DELAY_MAX, "the deadline of {source} is {lateness} ms late");
}

/// Checks the deadlines from the cluster's beginning against the delays that the manual allows.
pub(super) fn check_old(subject: &Subject) {
    let (source, lateness) = latest(subject, &subject.deadlines);
    let allowed = DELAY_MAX.max(subject.outages * OUTAGE_DELAY_MAX);
    assert!(lateness <= allowed, "the deadline of {source} is {lateness} ms late, and may be {allowed} ms");
}

/// Checks that every daemon serves keys and fields until their deadlines, and not long after.
pub(super) fn check_expiry(subject: &Subject) {
    let mut daemons = connect_all(&subject.store);
    let mut deadlines = Deadline::set_all(&subject.store, "expiring/", 3000);
    poll("all keys to expire", || {
        deadlines.retain(|deadline| {
            let origin = &deadline.origin;
            let key = &deadline.key;
            let read = if deadline.is_field { format!("HGET {key} f") } else { format!("GET {key}") };
            let mut is_served = false;
            for (daemon, redis) in daemons.iter_mut().enumerate() {
                let (reply, span) = Span::of(|| ask(redis, &read));
                let late = span.later_than(deadline.due);
                is_served |= reply != "$-1";
                match &*reply {
                    "$1 v" => assert!(
                        late <= DELAY_MAX,
                        "daemon {daemon} serves the value of {origin} {late} ms late"
                    ),
                    "$-1" => assert!(
                        late >= -ROUNDING,
                        "daemon {daemon} drops the value of {origin} {} ms early",
                        -late
                    ),
                    _ => panic!("{read}: {reply}"),
                }
            }
            is_served
        });
        deadlines.is_empty().then_some(())
    });
}
