//! Runs every command as a confined user against the marked data of others.
//!
//! A new command fails [`every_command_has_a_template`] until it is listed here.

mod neighbors;

use super::*;
use crate::scenario::MILLIS;

/// Part of every value, element and listed name that the confined users must not see.
const MARK: &str = "SECRET";

/// Valid calls of the commands on keys. Each `@` begins the name of a key: a string, a number, a hash, a list, a set, a sorted
/// set, a geospatial index, a stream, a HyperLogLog, or a destination.
const ON_KEYS: &str = "\
    get @v; mget @v @v; strlen @v; getrange @v 0 -1; substr @v 0 -1; getex @v ex 9000; getbit @v 1; bitcount @v; bitpos @v 1;
    bitfield_ro @v get u8 0; bitfield @v set u8 0 1; setbit @v 1 1; setrange @v 0 a; append @v a; bitop or @d @v @v; getset @v a;
    set @v a get; setex @v 9000 a; psetex @v 9000000 a; setnx @d a; mset @v a @v a; msetnx @d a @d a; msetex 2 @v a @v a ex 9000;
    lcs @v @v; object idletime @none;
    haystack.token @v a; delifeq @v a; getdel @v; incr @n; incrby @n 1; decr @n; decrby @n 1; incrbyfloat @n 1;
    exists @v @h; touch @v @h; type @h; memory usage @h; object encoding @h; ttl @h; pttl @h; expiretime @h; pexpiretime @h;
    expire @h 9000; pexpire @h 9000000; expireat @h 99999999999; pexpireat @h 99999999999999; persist @h; copy @h @d replace;
    hget @h f; hmget @h f; hgetall @h; hkeys @h; hvals @h; hlen @h; hstrlen @h f; hexists @h f; hrandfield @h; hscan @h 0;
    hset @h g a; hmset @h g a; hsetnx @h i a; hincrby @h n 1; hincrbyfloat @h n 1; hgetdel @h fields 1 f; hdel @h g;
    hsetex @h ex 9000 fields 1 e a; hexpire @h 9000 fields 1 e; hpexpire @h 9000000 fields 1 e; hgetex @h ex 9000 fields 1 e;
    hexpireat @h 99999999999 fields 1 e; hpexpireat @h 99999999999999 fields 1 e; httl @h fields 1 e; hpttl @h fields 1 e;
    hexpiretime @h fields 1 e; hpexpiretime @h fields 1 e; hpersist @h fields 1 e;
    lrange @l 0 -1; lindex @l 0; llen @l; lpos @l a; lpush @l a a a a; rpush @l a a a a; lpushx @l a; rpushx @l a; lset @l 0 a;
    linsert @l before a b; lrem @l 1 b; ltrim @l 0 99; sort @l alpha store @d; sort_ro @l by @v* get @v* alpha; lpop @l; rpop @l;
    lmove @l @l left right; rpoplpush @l @l; lmpop 2 @l @l left; blpop @l @l 0.01; brpop @l @l 0.01; blmpop 0.01 2 @l @l left;
    blmove @l @l left right 0.01; brpoplpush @l @l 0.01;
    smembers @s; scard @s; sismember @s a; smismember @s a; srandmember @s; sscan @s 0; sadd @s a b; srem @s b; smove @s @s a;
    sinter @s @s; sunion @s @s; sdiff @s @s; sintercard 2 @s @s; sinterstore @d @s @s; sunionstore @d @s @s; sdiffstore @d @s @s;
    spop @s; zadd @z 1 a 2 b 3 c 4 d 5 e 6 f 7 g; zincrby @z 1 a; zcard @z; zscore @z a; zmscore @z a; zrank @z a; zrevrank @z a;
    zcount @z 0 9; zlexcount @z - +; zrange @z 0 -1; zrevrange @z 0 -1; zrangebyscore @z 0 9; zrevrangebyscore @z 9 0;
    zrangebylex @z - +; zrevrangebylex @z + -; zrandmember @z; zscan @z 0; zrangestore @d @z 0 -1; zunion 2 @z @z; zinter 2 @z @z;
    zdiff 2 @z @z; zintercard 2 @z @z; zunionstore @d 2 @z @z; zinterstore @d 2 @z @z; zdiffstore @d 2 @z @z; zpopmin @z;
    zpopmax @z; zmpop 2 @z @z min; bzpopmin @z @z 0.01; bzpopmax @z @z 0.01; bzmpop 0.01 2 @z @z min; zrem @z a;
    zremrangebyrank @z 0 0; zremrangebyscore @z 0 9; zremrangebylex @z - +;
    geoadd @g 1 1 a; geopos @g a; geohash @g a; geodist @g a a; georadius @g 1 1 9 km store @d; georadius_ro @g 1 1 9 km;
    georadiusbymember @g a 9 km storedist @d; georadiusbymember_ro @g a 9 km; geosearch @g fromlonlat 1 1 byradius 9 km;
    geosearchstore @d @g fromlonlat 1 1 byradius 9 km;
    xadd @x 2-0 f a; xlen @x; xrange @x - +; xrevrange @x + -; xread streams @x @x 0 0; xinfo stream @x full;
    xgroup create @x new 0; xreadgroup group g c streams @x >; xpending @x g; xclaim @x g c 0 1-0; xautoclaim @x g c 0 0;
    xack @x g 1-0; xdel @x 1-0; xsetid @x 9-0; xtrim @x maxlen 0;
    pfadd @p a; pfcount @p @p; pfmerge @p @p; pfdebug encoding @p; renamenx @p @d; rename @h @d; move @s 5; del @l @g; unlink @x @n;
    eval return(1) 1 @v; eval_ro return(1) 1 @v; evalsha HASH 1 @v; evalsha_ro HASH 1 @v; watch @v;
    fcall one 1 @v; fcall_ro one 1 @v;
    haystack.changes @v 0";

/// The calls that name no key, or name one elsewhere. They may succeed.
const OTHERS: &str = "\
    keys *; scan 0 count 1000; randomkey; dbsize; info everything; slowlog get 128; commandlog get 128 slow; client list; monitor;
    acl list; acl getuser root;
    acl users; script show HASH; pubsub channels; pubsub numsub __keyspace@3__:v; latency histogram; config get *; cluster keyslot v;
    haystack.resolve 1; copy own:v v db 0 replace; copy own:v own:v db 3 replace; move own:n 3; publish __keyspace@3__:v del;
    spublish c m; flushdb; flushall; echo a; ping; time; lastsave; role; wait 0 0; waitaof 0 0 0; unwatch; asking; readonly;
    readwrite; command count; function list withcode; module list; pfselftest; haystack.changes { 0; haystack.changes name 0; select 3";

/// The commands that change the connection. The tests use them one by one.
const OF_CONNECTIONS: &str = "\
    auth; hello; quit; reset; multi; exec; discard; subscribe; psubscribe; ssubscribe; unsubscribe; punsubscribe; sunsubscribe";

/// The commands of [`ON_KEYS`] that need no right to read. Their replies have at most lengths, and counts of what has changed.
const BLIND: &str = "\
    setrange; append; setex; psetex; setnx; mset; msetnx; msetex; expire; pexpire; expireat; pexpireat; persist; del; unlink;
    hset; hmset; hsetnx; hdel; hsetex; hexpire; hpexpire; hexpireat; hpexpireat; hpersist; lpush; rpush; lpushx; rpushx; lset;
    lrem; ltrim; sadd; srem; smove; zadd; zrem; zremrangebyrank; zremrangebyscore; zremrangebylex; geoadd; xadd; xgroup; xack;
    xdel; xsetid; xtrim; pfadd; eval; eval_ro; evalsha; evalsha_ro; fcall; fcall_ro; watch";

/// Creates a key of each type.
const FILL: &str = "\
    set @v SECRET; set @n 7; hset @h f SECRET; rpush @l SECRET; sadd @s SECRET; zadd @z 1 SECRET; geoadd @g 1 1 SECRET;
    xadd @x 1-0 f SECRET; xgroup create @x g 0; pfadd @p SECRET; set @d SECRET";

/// The arguments of an `EVAL` that runs the command which follows them.
const CALL: &str = "\"return redis.pcall(unpack(ARGV))\" 0";
const SELECT_AND_CALL: &str = "\"redis.call('select', 0) return redis.pcall(unpack(ARGV))\" 0";

fn listed(table: &str) -> impl Iterator<Item = &str> {
    table.split(';').map(str::trim)
}

/// A template once for each of its keys, with that key outside the prefix `own:` and the others inside.
fn with_one_foreign_key(template: &str) -> impl Iterator<Item = String> {
    template
        .match_indices('@')
        .map(|(at, _)| [&template[..at], &template[at + 1..]].concat().replace('@', "own:"))
}

struct Marked {
    store: Store,
    root: Raw,
    /// The hash of a loaded script.
    hash: String,
}

impl Marked {
    /// Starts a cluster with marked keys in databases 0 and 3, outside the prefix `own:` of the user `web`. The users `shop`
    /// and `payroll` have only database 5 and 6. All have all rights.
    fn start() -> Self {
        let store = Settings { partitions: 2, is_durable: false, ..Settings::default() }.start();
        let users = [("root", ""), ("shop", ",db=5"), ("payroll", ",db=6"), ("web", " own:")];
        store.set_users(&users.map(|(name, keys)| user(name, &format!("read,write,admin{keys}"))));
        let mut root = store.login("root");
        let hash = root.call(&["SCRIPT", "LOAD", "return 1 -- SECRET"]).body;
        let function = "{function_name = 'one', callback = function() return 1 end, flags = {'no-writes'}}";
        root.call(&["FUNCTION", "LOAD", &format!("#!lua name=SECRET\nredis.register_function{function}")]);
        let mut marked = Self { store, root, hash };
        marked.root.pipeline("CONFIG SET slowlog-log-slower-than 0; CLIENT SETNAME SECRET");
        for database in [3, 0] {
            let commands = Vec::from_iter(listed(FILL).map(|it| it.replace('@', "")));
            let replies = marked
                .root
                .pipeline(&format!("SELECT {database}; SET name:SECRET 1; {}", commands.join("; ")));
            assert!(!replies.contains("-ERR"), "{replies}");
        }
        // The last follower learns of these writes with some delay.
        marked.store.pass(1000 * MILLIS);
        marked
    }

    /// Logs in at a daemon that forwards the writes to a key.
    fn login(&self, name: &str, key: &str) -> Raw {
        let mut redis = self.store.raw((self.store.leader(key).unwrap() + 1) % 3);
        assert_eq!(redis.ask(&["AUTH", name, TOKEN]), "+OK");
        redis
    }

    /// The marked keys with their versions, which every change would replace.
    fn state(&self) -> Vec<String> {
        let is_marked =
            |key: &[u8]| !key.starts_with(b"{haystack.db05") && !key.windows(4).any(|it| it == b"own:");
        self.store.pass(100 * MILLIS);
        self.store.until("all replicas to apply the same entries", || {
            self.store.inspect(|world| {
                let progress = Vec::from_iter(world.stores().map(|store| (store.slots(), store.applied())));
                progress.iter().all(|own| progress.iter().all(|other| own.0 != other.0 || own.1 == other.1))
            })
        });
        self.store.inspect(|world| {
            let pairs = world.stores().flat_map(|store| store.keys().scan(None, usize::MAX).0);
            let marked =
                pairs.filter(|pair| is_marked(&pair.key) && !pair.key.starts_with(b"{haystack.pubsub"));
            marked.map(|pair| format!("{pair:?}")).collect()
        })
    }

    /// Sends commands as one pipeline, and returns each with its reply.
    fn run(&self, redis: &mut Raw, commands: impl Iterator<Item = String>) -> Vec<(String, String)> {
        let commands = Vec::from_iter(commands.map(|it| it.replace("HASH", &self.hash)));
        assert!(redis.send((commands.join("\r\n") + "\r\n").as_bytes()));
        commands.into_iter().map(|command| (command, read(redis))).collect()
    }

    /// Requires that each command is refused by itself, in a transaction and in a script. Each of those first selects database 0.
    fn assert_refused(&self, redis: &mut Raw, commands: &[String], home: u8) {
        let before = self.state();
        redis.pipeline("SELECT 0");
        for (command, reply) in self.run(redis, commands.iter().cloned()) {
            assert!(reply.starts_with("-NOPERM"), "{command}: {reply}");
        }
        redis.pipeline(&format!("SELECT {home}"));
        let queued = |command: &String| ["MULTI", "SELECT 0", command, "EXEC"].map(str::to_owned);
        for replies in self.run(redis, commands.iter().flat_map(queued)).chunks(4) {
            let reply = &replies[2].1;
            let is_refused =
                reply.starts_with("-NOPERM") || reply.contains("not allowed inside a transaction");
            assert!(is_refused && replies[3].1.starts_with("-EXECABORT"), "{replies:?}");
        }
        for (command, reply) in
            self.run(redis, commands.iter().map(|it| format!("EVAL {SELECT_AND_CALL} {it}")))
        {
            let is_refused = reply.starts_with("-NOPERM") || reply.contains("not allowed from script");
            assert!(is_refused, "{command}: {reply}");
        }
        assert_eq!(self.state(), before);
    }
}

#[test]
fn every_command_has_a_template() {
    let store = Settings::single(1).start();
    let templates = Vec::from_iter([ON_KEYS, OTHERS, OF_CONNECTIONS].into_iter().flat_map(listed));
    let has_template = |name: &str| templates.iter().any(|it| it.split(' ').next() == Some(name));
    let names = store.raw(0).call(&["COMMAND", "LIST"]).items;
    let missing = Vec::from_iter(names.iter().map(|it| &it.body).filter(|name| !has_template(name)));
    assert!(names.len() > 200 && missing.is_empty(), "{missing:?}");
}

#[test]
fn a_user_of_one_database_can_run_every_command_there() {
    let marked = Marked::start();
    let mut shop = marked.login("shop", "{haystack.db05.fa}");
    let greeting =
        "CLIENT SETINFO lib-name app; CLIENT SETNAME app; PING; INFO; CONFIG GET databases; SELECT 5";
    let commands =
        listed(greeting).chain(listed(FILL)).chain(listed(ON_KEYS)).filter(|it| !it.starts_with("move"));
    for (command, reply) in marked.run(&mut shop, commands.map(|it| it.replace('@', ""))) {
        assert!(!reply.starts_with('-'), "{command}: {reply}");
    }
    // A connection begins in database 0, and may leave it within a transaction or a script.
    assert_eq!(
        shop.pipeline("UNWATCH; FLUSHDB; SELECT 0; MULTI; SELECT 5; SET k 1; EXEC"),
        "+OK; +OK; +OK; +OK; +QUEUED; +QUEUED; *2 +OK +OK"
    );
    let script = "redis.call('select', 5) return redis.call('get', 'k')";
    assert_eq!([shop.ask(&["SELECT", "0"]), shop.ask(&["EVAL", script, "0"])], ["+OK", "$1 1"]);
    let keyspace = shop.ask(&["INFO", "keyspace"]);
    assert!(
        keyspace.contains("db5:keys=") && !keyspace.contains("db0") && !keyspace.contains("db3"),
        "{keyspace}"
    );
    assert!(shop.ask(&["GET", "k"]).starts_with("-NOPERM this user has no permissions to access database 0"));
    assert!(
        shop.ask(&["SELECT", "3"]).starts_with("-NOPERM this user has no permissions to access database 3")
    );
}

#[test]
fn every_command_is_refused_in_another_database() {
    let marked = Marked::start();
    let listings = listed("keys *; scan 0; dbsize; flushdb");
    let commands = Vec::from_iter(listed(ON_KEYS).chain(listings).map(|it| it.replace('@', "")));
    marked.assert_refused(&mut marked.login("shop", "v"), &commands, 5);
}

#[test]
fn every_command_is_refused_for_each_key_outside_the_prefix() {
    let marked = Marked::start();
    let commands = Vec::from_iter(listed(ON_KEYS).flat_map(with_one_foreign_key));
    marked.assert_refused(&mut marked.login("web", "v"), &commands, 0);
}

#[test]
fn no_command_returns_or_compares_a_value_for_a_user_that_may_only_write() {
    let marked = Marked::start();
    marked.store.set_users(&[user("sensor", "write")]);
    let sensor = &mut marked.login("sensor", "v");
    let options = listed("set @v a ifeq b; zadd @z incr 0 a; zadd @z xx gt ch 1 a; zadd @z lt 1 a");
    let is_blind = |command: &String| listed(BLIND).any(|name| command.split(' ').next() == Some(name));
    let (blind, mut reading): (Vec<_>, Vec<_>) =
        listed(ON_KEYS).map(|it| it.replace('@', "")).partition(is_blind);
    reading.extend(options.map(|it| it.replace('@', "")));
    marked.assert_refused(sensor, &reading, 0);
    for (command, reply) in marked.run(sensor, blind.into_iter()) {
        assert!(!reply.starts_with("-NOPERM") && !reply.contains(MARK), "{command}: {reply}");
    }
}

#[test]
#[ignore = "tests/run long"]
fn no_other_command_shows_or_changes_the_data_of_others() {
    let marked = Marked::start();
    let mut subscriber = marked.store.login("root");
    subscriber.ask(&["SUBSCRIBE", "__keyspace@3__:SECRET"]);
    let before = marked.state();
    for (name, database) in [("shop", 0), ("shop", 5), ("web", 0)] {
        let mut redis = marked.login(name, "v");
        // The second user may use all databases, and its `SELECT 3` would last.
        let calls = || listed(OTHERS).filter(|it| name == "shop" || !it.starts_with("select"));
        let alone = calls().map(str::to_owned);
        let queued = calls().flat_map(|it| ["MULTI", it, "EXEC"].map(str::to_owned));
        let scripted = calls().map(|it| format!("EVAL {CALL} {it}"));
        for commands in [alone.collect(), queued.collect(), Vec::from_iter(scripted)] {
            redis.pipeline(&format!("SELECT {database}; SET own:v 1; SET own:n 1"));
            for (command, reply) in marked.run(&mut redis, commands.into_iter()) {
                assert!(!reply.contains(MARK), "{name}: {command}: {reply}");
            }
        }
        assert_eq!(marked.state(), before, "{name}");
        if name == "shop" {
            assert!(
                !marked
                    .store
                    .stored_keys()
                    .iter()
                    .any(|(key, _)| key.contains("db03") && key.contains("own:"))
            );
        }
    }
}

#[test]
fn only_a_user_of_all_databases_administers_the_cluster() {
    let marked = Marked::start();
    let [mut shop, mut web] = ["shop", "web"].map(|name| marked.store.login(name));
    for command in listed(
        "CONFIG SET notify-keyspace-events KEA; CONFIG SET latency-tracking no; CONFIG RESETSTAT; SCRIPT FLUSH",
    ) {
        assert!(shop.pipeline(command).starts_with("-NOPERM"), "{command}");
        assert_eq!(web.pipeline(command), "+OK", "{command}");
    }
}

#[test]
fn notifications_and_invalidations_come_only_from_the_users_databases() {
    let mut marked = Marked::start();
    assert_eq!(marked.root.ask(&["CONFIG", "SET", "notify-keyspace-events", "KEA"]), "+OK");
    let mut subscriber = marked.store.login("shop");
    for command in
        ["SUBSCRIBE __keyevent@3__:set", "PSUBSCRIBE __keyspace@0__:*", "SSUBSCRIBE __keyspace@3__:v"]
    {
        assert!(subscriber.pipeline(command).starts_with("-NOPERM"), "{command}");
    }
    assert_eq!(subscriber.pipeline("PSUBSCRIBE *"), "*3 $10 psubscribe $1 * :1");
    let mut tracker = marked.store.login("shop");
    assert!(tracker.pipeline("HELLO 3; CLIENT TRACKING on BCAST").ends_with("+OK"));

    // Database 5 lies in another partition than some of the others, so a second round shows what arrives late.
    for round in ["a", "b"] {
        marked
            .root
            .pipeline(&format!("SELECT 0; SET SECRET 1; SELECT 3; SET SECRET 1; SELECT 5; SET {round} 1"));
        assert_eq!(read(&mut subscriber), format!("*4 $8 pmessage $1 * $16 __keyspace@5__:{round} $3 set"));
        assert_eq!(read(&mut subscriber), format!("*4 $8 pmessage $1 * $18 __keyevent@5__:set $1 {round}"));
        assert_eq!(read(&mut tracker), format!(">2 $10 invalidate *1 $1 {round}"));
    }
}
