//! The commands that Debian's Redis lacks or answers differently, compared with the server in `HAYSTACK_VALKEY_9`.

pub(super) mod functions;

use haystack_e2e::{redis_server_of, valkey_program};
use haystack_wire::rng::Rng;

use super::super::raw::Frame;
use super::collections::{self, Grammar, compare, name_of, transaction, words};
use super::{Pair, Store, Words, pubsub, seeds};

pub(super) const TEMPLATES: &str = include_str!("valkey.txt");
const LATITUDE_MAX: f64 = 85.051_128_78;
const METERS_PER_DEGREE: f64 = 111_000.0;
/// The choices that a seed draws for each placeholder. Members share them, so that many distances are equal.
const CHOICES: usize = 120;

pub(super) fn start(store: &Store) -> Pair<'_> {
    let mut pair = Pair::with(store, |addr| redis_server_of(valkey_program(), addr));
    pair.normalize = normalize;
    pair
}

/// Replies to `GEO` commands stay as they are, unless Lua has converted their coordinates: Valkey does not always print
/// the shortest digits of such a number.
pub(super) fn normalize(command: &Words, frame: &mut Frame) {
    // Valkey has removed the name from the errors of scripts.
    frame.line = frame.line.replace("calling Redis command", "calling command");
    frame.items.iter_mut().for_each(|item| normalize(command, item));
    let has_names_only =
        command.iter().any(|word| matches!(&*word.to_ascii_lowercase(), b"noscores" | b"novalues"));
    if name_of(command).ends_with(b"scan") && has_names_only {
        frame.items.iter_mut().for_each(|page| page.items.sort());
    } else if name_of(command).starts_with(b"geo") && command[0].starts_with(b"eval") {
        if command[1].starts_with(b"redis.setresp(3)")
            && let Ok(number) = frame.line.strip_prefix(',').unwrap_or(&frame.body).parse::<f64>()
        {
            frame.line.truncate(1);
            frame.body = number.to_string();
        }
    } else {
        collections::normalize(command, frame);
    }
}

/// The part of the world in which a seed places its members and searches.
struct Region {
    rng: Rng,
    center: [f64; 2],
    degrees: f64,
}

impl Region {
    fn new(seed: u64) -> Self {
        let mut region = Self { rng: Rng::from_u64(!seed), center: [0.0; 2], degrees: 0.0 };
        let [longitude, latitude] = [180.0, 85.0].map(|max| region.within(max));
        let [east, north] = [longitude, latitude].map(f64::signum);
        region.center = match seed % 7 {
            0 => [180.0, latitude],
            1 => [longitude, north * LATITUDE_MAX],
            2 => [east * 180.0, north * LATITUDE_MAX],
            3 => [0.0, 0.0],
            4 => [longitude, north * if east < 0.0 { 66.0 } else { 80.0 }],
            _ => [longitude, latitude],
        };
        region.degrees = [180.0, 0.05, 20.0, 0.0001, 2.0][seed as usize % 5];
        region
    }

    fn within(&mut self, max: f64) -> f64 {
        max * (self.rng.below(1 << 40) as f64 / (1_u64 << 39) as f64 - 1.0)
    }

    fn point(&mut self) -> [f64; 2] {
        let [longitude, latitude] = self.center.map(|center| match self.rng.below(10) {
            0 => center,
            _ => center + self.within(self.degrees),
        });
        let longitude =
            if longitude.abs() > 180.0 { longitude - 360.0 * longitude.signum() } else { longitude };
        let latitude = if latitude.abs() > LATITUDE_MAX && self.rng.chance(0.8) {
            2.0 * LATITUDE_MAX * latitude.signum() - latitude
        } else {
            latitude
        };
        [longitude, latitude.clamp(-LATITUDE_MAX, LATITUDE_MAX)]
    }

    /// Some lengths and their unit.
    fn lengths(&mut self, count: usize) -> String {
        let (unit, meters) =
            [("m", 1.0), ("KM", 1000.0), ("ft", 0.3), ("mi", 1600.0)][self.rng.below(4) as usize];
        let lengths = (0..count).map(|_| match self.rng.below(30) {
            0 => 0.0,
            1 => f64::INFINITY,
            2 => self.within(30e6).abs() / meters,
            _ => self.degrees * METERS_PER_DEGREE * (self.within(3.0) - 1.0).exp2() / meters,
        });
        String::from_iter(lengths.map(|length| format!("{length} "))) + unit
    }

    /// Valkey searches uninitialized cells if the centroid is too near a pole to have one, so such polygons are left out.
    fn polygon(&mut self) -> Option<String> {
        let vertices = Vec::from_iter((0..3 + self.rng.below(5)).map(|_| self.point()));
        let [x, y, z] = vertices.iter().fold([0.0; 3], |[x, y, z], vertex| {
            let [longitude, latitude] = vertex.map(f64::to_radians);
            [x + latitude.cos() * longitude.cos(), y + latitude.cos() * longitude.sin(), z + latitude.sin()]
        });
        let text = String::from_iter(
            vertices.iter().map(|[longitude, latitude]| format!(" {longitude} {latitude}")),
        );
        (z.atan2(x.hypot(y)).to_degrees().abs() < LATITUDE_MAX - 1e-9)
            .then(|| format!("{}{text}", vertices.len()))
    }

    fn define_placeholders(mut self, grammar: &mut Grammar) {
        let mut define = |name, draw: fn(&mut Self) -> Option<String>| {
            let choices = std::iter::repeat_with(|| draw(&mut self)).flatten().take(CHOICES);
            grammar.placeholders.insert(name, Vec::from_iter(choices).join(",").leak());
        };
        define("POINT", |region| Some(region.point().map(|degrees| degrees.to_string()).join(" ")));
        define("LENGTH", |region| Some(region.lengths(1)));
        define("SIZES", |region| Some(region.lengths(2)));
        define("POLYGON", Self::polygon);
    }
}

fn run(grammar: &mut Grammar, pair: &mut Pair, members: usize) -> Result<(), String> {
    for round in 0..30 {
        let at = grammar.random.pick(&[0, 1]);
        if round % 10 == 0 {
            let places = (0..members)
                .flat_map(|member| [grammar.expand("POINT"), words(&member.to_string())].concat());
            let fill = words("geoadd g1").into_iter().chain(places).collect();
            compare(pair, at, &[words("del g1"), fill])?;
        }
        let commands = grammar.commands(&[]);
        if grammar.random.rng.chance(0.6) {
            compare(pair, at, &commands)?;
        } else {
            compare(pair, at, &[words("watch g1 g2 d h1 t1")])?;
            compare(pair, 1 - at, &[grammar.command(&[])])?;
            compare(pair, at, &transaction(commands))?;
        }
    }
    let contents = ["g1", "g2", "{g1}3", "d"].map(|key| words(&format!("zrange {key} 0 -1 withscores")));
    compare(pair, 0, &contents)
}

pub(super) fn random_geospatial_and_newer_commands_get_the_replies_of_valkey(store: &Store) {
    let mut pair = start(store);
    let mut differences = Vec::new();
    for seed in seeds(14) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        let mut grammar = Grammar::new(seed, TEMPLATES);
        Region::new(seed).define_placeholders(&mut grammar);
        if let Err(difference) = run(&mut grammar, &mut pair, [300, 12, 60][seed as usize % 3]) {
            println!("seed {seed}:\n{}", pair.history.join("\n"));
            differences.push(format!("seed {seed}, {difference}"));
        }
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

pub(super) fn geospatial_and_newer_commands_have_the_keys_and_notifications_of_valkey(store: &Store) {
    let mut pair = start(store);
    pair.reset("2");
    let calls = [
        "geoadd g 0 0 a",
        "geodist g a b",
        "georadius g 0 0 1 m",
        "georadius g 0 0 1 m count 1 STORE store asc",
        "georadiusbymember g store 1 m storedist d",
        "georadiusbymember_ro g a 1 m",
        "geosearch g frommember a byradius 1 m",
        "geosearchstore d g frommember a byradius 1 m storedist",
        "hgetdel h fields 1 a",
        "hexpire h 1 fields 1 a",
        "hgetex h persist fields 1 a",
        "hsetex h ex 1 fields 1 a 1",
        "httl h fields 1 a",
        "msetex 2 a 1 b 2 ex 10",
    ];
    compare(&mut pair, 0, &calls.map(|call| words(&format!("command getkeys {call}")))).unwrap();
    pubsub::compare_messages(&mut pair, include_str!("valkey_events.txt"));
}
