//! Commands on parts of long strings reply as Redis does, and move only the bytes that they touch.

use haystack_e2e::{metrics, poll, ports};
use haystack_wire::rng::Rng;

use super::{Pair, Store, Words, encode};

/// Runs each of its arguments as a command, and declares no keys.
const RUN_ALL: &str = "local replies = {}
for at, line in ipairs(ARGV) do
    local words = {}
    for word in string.gmatch(line, '%S+') do words[#words + 1] = word end
    replies[at] = redis.pcall(unpack(words))
end
return replies";

/// `K` is a key, `O` an offset of a byte, `B` one of a bit, `R` and `S` short ranges of each, and `N` a number.
const PARTIAL: &str = "setbit K B 1,setbit K B 0,getbit K B,setrange K O N,append K N,strlen K,getrange K R,substr K -9 -2,\
    bitfield K incrby i13 B N get u5 B,bitfield K overflow fail set u9 B N,bitfield_ro K get i64 B,bitcount K R,\
    bitcount K S bit,bitpos K 1 R,bitpos K 0 S bit,bitpos K 0 -3,expire K 100000,persist K";
/// These need a whole value, or meet a key of another kind.
const OTHERS: &str = "bitcount K,bitpos K 1 O,getrange K O -1,copy K K replace,setbit list B 1,getrange list R,lpush K x,\
    append short N,getbit absent B,setrange K -1 x,getrange K x 1,setbit K 4294967296 1";

/// Draws a command on strings of about `len` bytes. Most offsets lie at a few places, so that commands overlap.
fn draw(rng: &mut Rng, templates: &str, len: u64) -> String {
    let templates: Vec<_> = templates.split(',').collect();
    let words = templates[rng.below(templates.len() as u64) as usize].split(' ').map(|word| {
        let offset =
            if rng.chance(0.2) { rng.below(len) } else { rng.below(3) * (len / 2 - 10) + rng.below(60) };
        let bit = 8 * offset + rng.below(8);
        match word {
            "K" => ["{a}", "{b}"][rng.below(2) as usize].to_owned(),
            "O" => offset.to_string(),
            "B" => bit.to_string(),
            "R" => format!("{offset} {}", offset + rng.below(30)),
            "S" => format!("{bit} {}", bit + rng.below(200)),
            "N" => rng.below(1000).to_string(),
            _ => word.to_owned(),
        }
    });
    words.collect::<Vec<_>>().join(" ")
}

fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

/// The commands as a pipeline, a transaction, or a script with or without declared keys.
fn in_form(form: u64, lines: &[String]) -> Vec<Words> {
    let commands = lines.iter().map(|line| words(line));
    let script = |keys| {
        let arguments = lines.iter().map(|line| line.clone().into());
        vec![[b"eval".to_vec(), RUN_ALL.into()].into_iter().chain(words(keys)).chain(arguments).collect()]
    };
    match form % 4 {
        0 => commands.collect(),
        1 => [words("multi")].into_iter().chain(commands).chain([words("exec")]).collect(),
        2 => script("2 {a} {b}"),
        _ => script("0"),
    }
}

fn encode_all(commands: &[Words]) -> Vec<u8> {
    commands.iter().flat_map(|words| encode(words)).collect()
}

pub(super) fn parts_of_long_strings_are_as_in_a_real_server(store: &Store) {
    let mut pair = Pair::start(store);
    let mut rng = Rng::from_u64(1);
    // The first strings outgrow the length up to which they are read whole.
    for len in [16_350, 100_000] {
        pair.reset("2");
        let mut compare = |at: u64, commands: &[Words]| {
            pair.compare(at as usize % 2, commands, &encode_all(commands))
                .unwrap_or_else(|difference| panic!("{difference:.2000}"));
        };
        for key in ["{a}", "{b}"] {
            compare(0, &[vec!["set".into(), key.into(), (0..len).map(|_| rng.below(256) as u8).collect()]]);
        }
        compare(0, &[words("rpush list x")]);
        for round in 0..240 {
            let count = if round % 30 < 4 { 150 } else { 1 + rng.below(6) };
            let mut line = || {
                let templates = if rng.below(count * 6) == 0 { OTHERS } else { PARTIAL };
                draw(&mut rng, templates, len)
            };
            let lines: Vec<_> = (0..count).map(|_| line()).collect();
            compare(round / 4, &in_form(round, &lines));
        }
        compare(0, &["get {a}", "get {b}", "ttl {a}", "ttl {b}"].map(words));
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn commands_on_parts_log_few_bytes_and_survive_a_backup_and_a_restart() {
    const LEN: u64 = 4 << 20;
    let addr = ports::address();
    let mut store =
        Store::start_with(3, &["--durable=true"], |cluster| cluster.add_flags("n1", &["--metrics", &addr]));
    let metric = |name| metrics::value(&metrics::get(&addr, "/metrics").1, name, "") as u64;
    let costs = || ["haystack_storage_wal_written_bytes_total", "haystack_resp_bulk_units_total"].map(metric);
    let mut redis = store.raw(0);
    for key in ["{a}", "{b}"] {
        store.lead(key, "n1");
        assert_eq!(redis.ask(&["SETRANGE", key, &(LEN - 1).to_string(), "x"]), format!(":{LEN}"));
    }
    let before =
        poll("the counters", || Some(costs()).filter(|[logged, units]| *logged > 2 * LEN && *units == 2));

    let mut rng = Rng::from_u64(1);
    for round in 0..40 {
        let count = if round < 4 { 300 } else { 1 + rng.below(7) };
        let lines: Vec<_> = (0..count).map(|_| draw(&mut rng, PARTIAL, LEN)).collect();
        let commands = in_form(round, &lines);
        redis.send(&encode_all(&commands));
        for _ in commands {
            let reply = redis.next().unwrap();
            assert!(reply.items.iter().chain([&reply]).all(|it| !it.line.starts_with('-')), "{reply}");
        }
    }
    assert_eq!(
        redis.pipeline("MULTI; SETRANGE {a} 7 new; EXPIRE {a} 100000; EXEC").rsplit(' ').next(),
        Some(":1")
    );
    // The ordinary lane cannot read values of this length, so none was read.
    let [logged, units] = costs();
    assert!(logged - before[0] < LEN / 2 && units == before[1], "{logged} bytes, {units} units");

    let get =
        |store: &Store| -> Vec<u8> { redis::cmd("GET").arg("{a}").query(&mut store.connect(1)).unwrap() };
    let value = get(&store);
    assert_eq!(&value[7..10], b"new");
    let file = store.cluster.state_dir("backup").display().to_string();
    store.cluster.order(&["backup", &file]);
    store.cluster.kill_all();
    store.cluster.start_all();
    assert!(get(&store) == value);
    assert_eq!(store.raw(0).pipeline("DEL {a} {b}"), ":2");
    store.cluster.order(&["restore", &file]);
    assert!(get(&store) == value);
    assert_eq!(store.raw(2).pipeline("PERSIST {a}; SETBIT {a} 63 1; GETRANGE {a} 7 9"), ":1; :0; $3 oew");
}
