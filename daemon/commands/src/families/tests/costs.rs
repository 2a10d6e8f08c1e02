//! What each command reads, computes and writes, at one size of its keys and at a hundred times that size.

use super::*;
use crate::families::FAMILIES;

/// The smaller size. A scan returns up to 128 elements in one page.
const SIZE: usize = 130;

/// The commands that Redis documents as constant, logarithmic, or linear in their arguments and results.
///
/// `h`, `l`, `s`, `z`, `lex`, `geo` and the stream `x` have the numbers below the size, `#` is half of it and `$$` its last number.
/// The strings `v` and `zeros` and the counter `p` have grown with the size too, unlike `few`, `zfew` and `n`. The consumers `a` and `b`
/// of the group `g` own the entries in turn, except for two of `c`. The group `tiny` has two pending entries.
const FLAT: &str = "\
    del h l s z x v; unlink h v; exists h v; touch h v; type h; type v; memory usage h; object encoding z; object refcount x;
    rename h new; renamenx x new; renamenx h l; move z 1; rename v new; move v 1; copy few z replace;
    expire h 9; expire h 9 nx; expireat l 9; pexpire s 9; pexpireat z 9; persist x; ttl v; pttl v; expiretime v; pexpiretime v;
    set v 1; set v 1 xx; setex v 9 1; psetex v 9 1; setnx v 1; mset v 1 h 1; msetnx v 1; mget n h;
    msetex 2 v 1 h 1 xx ex 9; hgetdel h fields 2 1 #; zscan z 99999 noscores;
    incr n; incrby n 2; incrbyfloat n 2; decr n; decrby n 2;
    append v 1; setrange v 1 1; getrange v 1 1; substr v 1 1; strlen v; setbit v 1 0; getbit v 1; bitfield v incrby u8 0 1;
    bitfield_ro v get u8 0; bitcount v 1 9; bitpos v 0 1 9; bitpos v 0;
    expire v 9 nx; memory usage v; object encoding v;
    pfadd p new; pfcount p; pfmerge new p; pfdebug encoding p;
    hdel h #; hexists h #; hget h #; hincrby h # 1; hincrbyfloat h # 1; hlen h; hmget h 1 #; hmset h # 1; hset h new 1;
    hsetnx h # 1; hstrlen h #; hrandfield h; hrandfield h 5 withvalues; hrandfield h -5; hscan h 0; hscan h 99999 match none;
    hexpire h 9 fields 1 #; hexpireat h 99 nx fields 1 #; hpexpire h 0 fields 1 #; hpexpireat h 99999 fields 1 #;
    hpersist h fields 1 #; httl h fields 1 #; hpttl h fields 1 #; hexpiretime h fields 1 #; hpexpiretime h fields 1 #;
    hgetex h ex 9 fields 2 1 #; hsetex h fxx ex 9 fields 1 # 1;
    lpush l 1; lpushx l 1; rpush l 1; rpushx l 1; lpop l; rpop l 3; blpop none l 0; brpop l 0; lmpop 1 l left count 3;
    blmpop 0 1 l right; lmove l l left right; blmove l new right left 0; rpoplpush l new; brpoplpush l l 0; llen l;
    lindex l #; lset l # 1; lrange l -3 -1; lrange l # #; ltrim l 2 -3; ltrim l 0 2; linsert l after 2 new; lrem l 1 2;
    lrem l -1 $$; lpos l 2; lpos l $$ rank -1; lpos l none maxlen 5; sort l by nosort limit # 3; sort_ro z by nosort limit 0 3;
    sadd s new; srem s #; scard s; sismember s #; smismember s 1 #; smove s few #; smove few s 1; spop s; spop s 5;
    srandmember s; srandmember s 5; srandmember s -5; sscan s 99999; sinter s few; sinter s none; sinterstore s s few;
    sintercard 2 s few; sintercard 2 s s limit 3; sdiff few s; sdiff none s; sdiffstore s few s; sunionstore s few;
    zadd z 0.5 #; zincrby z 1 #; zrem z #; zcard z; zscore z #; zmscore z 1 #; zrank z #; zrevrank z # withscore;
    zcount z 1 #; zlexcount lex [1 [#; zlexcount z [1 [#; zpopmin z; zpopmax z 3; bzpopmin z 0; bzpopmax z 0; zmpop 1 z min;
    bzmpop 0 1 z max count 3; zrandmember z 5; zscan z 99999; zrange z # #; zrange z +inf 0 byscore rev limit # 3;
    zrevrange z 0 2; zrangebyscore z # +inf limit 0 3; zrevrangebyscore z # 0 limit 0 3; zrangebylex lex [# + limit 0 3;
    zrevrangebylex lex [# - limit 0 3; zrangestore z z 0 2; zremrangebyrank z # #; zremrangebyrank z 3 -1;
    zremrangebyscore z 0 2; zremrangebylex lex [# [#; zinter 2 z zfew; zinter 2 s zfew; zinterstore z 2 z zfew;
    zintercard 2 z s limit 3; zdiff 2 zfew z; zdiffstore z 2 zfew z; zunionstore z 1 zfew;
    geoadd geo 1 1 #; geopos geo #; geohash geo #; geodist geo 1 #; georadius geo 0.5 0 1 km; georadius_ro geo 0.5 0 1 km;
    georadiusbymember geo 50 1 km store geo; georadiusbymember_ro geo 50 1 km; geosearch geo frommember 50 bybox 3 3 km;
    geosearch geo bypolygon 3 0.49 -0.01 0.51 -0.01 0.5 0.01; geosearch geo fromlonlat 0 0 byradius inf m count 3 any;
    geosearchstore z geo frommember 50 byradius 1 km;
    xadd x * f v; xadd x maxlen $$ * f v; xadd x minid 0-3 * f v; xadd x maxlen 3 * f v; xlen x; xdel x 0-#; xsetid x 9-9;
    xtrim x maxlen $$; xtrim x maxlen ~ 0 limit 5; xtrim x maxlen 0; xrange x 0-# + count 3; xrange x 0-# 0-#;
    xrevrange x 0-# - count 3; xread count 3 streams x 0-#; xread streams x 0-$$; xread streams x +;
    xreadgroup group tiny a count 3 streams x >; xreadgroup group g a streams x >; xreadgroup group g c streams x 0;
    xreadgroup group g a count 3 streams x 0-#; xack x g 0-# 0-$$; xclaim x g c 0 0-#; xautoclaim x g c 0 0-# count 3;
    xautoclaim x g c 5000 0 count 3 justid; xpending x g; xpending x g 0-# + 3; xpending x g - + 3 a;
    xpending x g - + 1000000 c; xpending x g idle 5000 - + 3 c; xinfo stream x; xinfo stream x full; xinfo groups x;
    xinfo consumers x g; xinfo help; xgroup create x new 0; xgroup createconsumer x g new; xgroup setid x g 0; xgroup help;
    xgroup delconsumer x g c; xgroup delconsumer x g a; xgroup destroy x tiny; xgroup destroy x g";

/// The commands that are linear in Redis too, at least in the length of their replies.
const LINEAR: &str = "\
    copy h new; get v; getdel v; getex v; getset v 1; delifeq v 1; haystack.token v 1; bitcount v; bitpos zeros 1; bitop not new v;
    lcs v n;
    hgetall h; hkeys h; hvals h; lrem l 0 #; smembers s; sunion s few; zunion 2 z zfew; xpending x g idle 5000 - + 3 a;
    geosearch geo fromlonlat 0 0 byradius inf m count 3";

/// The commands that are linear only here, if their keys lie in different partitions (docs/reference/redis.md#costs).
const LINEAR_HERE: &str = "rename h new; move h 1; rename v new";

const KEYLESS: &str = "pfselftest; publish; spublish";

fn listed(table: &str) -> impl Iterator<Item = &str> {
    table.split(';').map(str::trim)
}

fn sized(len: usize) -> Server {
    let mut server = Server::default();
    server.limits = BULK;
    server.run(&numbered("hset h # #; rpush l #; sadd s #; zadd z # #; zadd lex 0 #; xadd x * f v", 0..len));
    server.run(&numbered("sadd few #; zadd zfew # #", 0..3));
    server.run(&numbered("geoadd geo #e-2 0 #", 0..len));
    server.unix_ms = 10_000;
    let ids = |first| String::from_iter((first..=len).step_by(2).map(|seq| format!(" 0-{seq}")));
    let rest = format!(
        "set v {}; setbit zeros {} 1; set n 1; pfadd p; pfdebug todense p; pfadd p{}; xgroup create x g $; xgroup create x tiny 0; \
         xclaim x g a 0{} force justid; xclaim x g b 0{} force justid; xclaim x g c 0 0-1 0-{len}; \
         xreadgroup group tiny a count 2 streams x >",
        "\x7f".repeat(40 * len),
        80 * len,
        ids(1),
        ids(1),
        ids(2),
    );
    listed(&rest).for_each(|command| drop(server.ask(command)));
    server.is_dry = true;
    server
}

/// The passes, rows, bytes and work per pass of a command in the lane that runs it. Keys can move only within a partition.
fn cost(server: &mut Server, len: usize, template: &str, allows_moves: bool) -> [usize; 5] {
    let command = [template.replace('#', &(len / 2).to_string()).replace("$$", &(len - 1).to_string())];
    for limits in [Limits::SMALL, BULK] {
        server.limits = Limits { allows_moves, ..limits };
        match server.run(&command) {
            (replies, _) if matches!(replies[0], Reply::Refused(_)) => {}
            (replies, _) if matches!(replies[0], Reply::Error(_)) => panic!("{template}: {replies:?}"),
            (_, cost) => {
                return [cost.passes, cost.read, cost.written, cost.bytes / 100, cost.work / cost.passes];
            }
        }
    }
    panic!("{template} is refused");
}

#[test]
fn every_command_on_data_has_a_documented_cost() {
    let commands = Vec::from_iter([FLAT, LINEAR, LINEAR_HERE, KEYLESS].into_iter().flat_map(listed));
    let is_listed = |name: &str| commands.iter().any(|it| format!("{it} ").starts_with(&format!("{name} ")));
    for definition in FAMILIES.iter().copied().flatten() {
        let subcommands = definition.subcommands.iter().map(|(it, _)| format!("{} {it}", definition.name));
        for name in subcommands.chain([definition.name.to_owned()]) {
            assert!(is_listed(&name), "{name} is in no table of costs");
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn no_command_grows_faster_with_its_keys_than_documented() {
    let mut servers = [SIZE, 100 * SIZE].map(|len| (sized(len), len));
    let mut wrong = Vec::new();
    for (table, growth, allows_moves) in [(FLAT, 1, true), (LINEAR, 100, true), (LINEAR_HERE, 100, false)] {
        for template in listed(table) {
            let [small, large] =
                servers.each_mut().map(|(server, len)| cost(server, *len, template, allows_moves));
            // The margin allows for logarithms and for longer numbers.
            let is_within = |growth: usize| (0..5).all(|at| large[at] <= growth * (2 * small[at] + 2));
            if !is_within(growth) || growth > 1 && is_within(1) {
                wrong.push(format!("{template}: {small:?} and {large:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "these commands are in the wrong table: {wrong:#?}");
}

#[test]
fn a_consumer_that_owns_much_of_its_group_has_its_entries_read_as_a_range() {
    let mut server = sized(2000);
    for command in ["xpending x g - + 2000 a", "xpending x g idle 5000 - + 3 a"] {
        let cost = server.run(&[command.to_owned()]).1;
        assert!(cost.read > 1000 && cost.selections < 200, "{command}: {cost:?}");
    }
}

#[test]
fn hkeys_reads_no_long_values_unless_the_buffer_has_changed_the_hash() {
    let mut server = Server::default();
    let long_name = "n".repeat(100);
    server.run(&numbered(&format!("hset h {long_name}# {}", "v".repeat(1000)), 0..20));
    let names = |count| Reply::strings((0..count).map(|at| Bytes::from(format!("{long_name}{at}"))));
    let (replies, cost) = server.run(&["hkeys h".to_owned()]);
    assert_eq!(replies, [names(20)]);
    assert!(cost.bytes < 20 * 200, "{cost:?}");
    let commands = ["hkeys h".to_owned(), format!("hset h {long_name}20 v"), "hkeys h".to_owned()];
    assert_eq!(server.run(&commands).0, [names(20), Reply::Integer(1), names(21)]);
}
