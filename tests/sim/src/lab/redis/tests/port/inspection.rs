//! Each of Valkey's commands of inspection gives a true value or an error, and never an empty or invented success.

use super::diagnosis::field;
use super::*;

/// Gives every command of [`ANSWERED`] something to report.
const SETUP: &str = "CONFIG SET slowlog-log-slower-than 0; CLIENT SETNAME tool; SET k 1; XADD s 1-1 f v; \
                     XGROUP CREATE s g 0; XGROUP CREATECONSUMER s g c; SCRIPT LOAD return(1)";

/// Requests, and a part of their replies. `#` stands for the hash of the loaded script.
const ANSWERED: &[(&str, &str)] = &[
    ("ACL GETUSER default", "$4 keys $2 ~*"),
    ("ACL LIST", "user default on nopass"),
    ("ACL USERS", "*1 $7 default"),
    ("ACL WHOAMI", "$7 default"),
    ("CLIENT GETNAME", "$4 tool"),
    ("CLIENT GETREDIR", ":-1"),
    ("CLIENT ID", ":"),
    ("CLIENT INFO", "name=tool"),
    ("CLIENT LIST", "sub=1 psub=1 ssub=1"),
    ("CLIENT TRACKINGINFO", "$3 off"),
    ("COMMAND", "$7 monitor :1"),
    ("COMMAND COUNT", ":"),
    ("COMMAND GETKEYS MSET a 1 b 2", "*2 $1 a $1 b"),
    ("COMMAND INFO get", "$3 get :2 *1 +readonly :1 :1 :1"),
    ("COMMAND LIST", "$7 waitaof"),
    ("COMMAND LIST FILTERBY PATTERN WAIT*", "*2 $4 wait $7 waitaof"),
    ("COMMANDLOG GET -1 slow", "$4 XADD"),
    ("COMMANDLOG LEN slow", ":"),
    ("CONFIG GET port", "$4 6379"),
    ("CONFIG GET cluster-enabled", "$2 no"),
    ("DBSIZE", ":2"),
    ("INFO", "run_id:"),
    ("LATENCY HISTOGRAM xadd", "*2 $4 xadd *4 $5 calls :1 $14 histogram_usec *2"),
    ("MEMORY USAGE k", ":"),
    ("OBJECT ENCODING k", "$3 int"),
    ("OBJECT REFCOUNT k", ":1"),
    ("PUBSUB CHANNELS", "*1 $4 news"),
    ("PUBSUB NUMPAT", ":1"),
    ("PUBSUB NUMSUB news", "$4 news :1"),
    ("PUBSUB SHARDCHANNELS", "*1 $5 shard"),
    ("PUBSUB SHARDNUMSUB shard", "$5 shard :1"),
    ("ROLE", "$6 master"),
    ("SCRIPT EXISTS #", "*1 :1"),
    ("SCRIPT SHOW #", "$9 return(1)"),
    ("SLOWLOG GET -1", "$4 XADD"),
    ("SLOWLOG HELP", "+GET [<count>]"),
    ("SLOWLOG LEN", ":"),
    ("XGROUP HELP", "+DESTROY <key> <group>"),
    ("XINFO CONSUMERS s g", "$4 name $1 c"),
    ("XINFO GROUPS s", "$4 name $1 g"),
    ("XINFO HELP", "+GROUPS <key>"),
    ("XINFO STREAM s", "$6 length :1"),
];

/// No module can be loaded, no function is, and `latency-monitor-threshold` is 0.
const TRULY_EMPTY: &str =
    "COMMAND LIST FILTERBY MODULE json; FUNCTION LIST; LATENCY HISTORY command; LATENCY LATEST; MODULE LIST";

const REFUSED: &str = "ACL CAT; ACL DRYRUN default GET k; ACL GENPASS; ACL LOG; \
    CLUSTER INFO; CLUSTER LINKS; CLUSTER NODES; COMMAND DOCS; COMMAND DOCS get; COMMAND GETKEYSANDFLAGS GET k; \
    COMMAND LIST FILTERBY ACLCAT read; COMMANDLOG GET 1 large-reply; COMMANDLOG LEN large-request; DEBUG OBJECT k; \
    FUNCTION DUMP; FUNCTION STATS; INFO latencystats; INFO tls; LATENCY DOCTOR; LATENCY GRAPH command; LOLWUT; \
    MEMORY DOCTOR; MEMORY MALLOC-STATS; MEMORY STATS; OBJECT FREQ k; OBJECT IDLETIME k; SCRIPT SHOW 0";

/// The commands whose `HELP` is an error too.
const CONTAINERS: &str =
    "ACL CLIENT CLUSTER COMMAND COMMANDLOG CONFIG LATENCY MEMORY MODULE OBJECT PUBSUB SCRIPT";

#[test]
fn each_command_of_inspection_gives_a_true_value_or_an_error() {
    let store = Settings { is_durable: true, ..Settings::single(1) }.start();
    let subscriber = &mut store.raw(0);
    run(subscriber, "SUBSCRIBE news; PSUBSCRIBE n*; SSUBSCRIBE shard");
    let redis = &mut store.raw(0);
    let hash = run(redis, SETUP).body;
    for (request, part) in ANSWERED {
        let reply = run(redis, &request.replace('#', &hash)).to_string();
        let is_void = reply.starts_with('-') || reply == ":0";
        assert!(!is_void && reply.contains(part), "{request}: {reply:.300}");
    }
    let times = run(redis, "MULTI; TIME; LASTSAVE; EXEC").items;
    assert_eq!(times[1].line, format!(":{}", times[0].items[0].body));
    TRULY_EMPTY.split(';').for_each(|request| check(redis, request, "*0"));
    let helps = CONTAINERS.split(' ').map(|name| format!("{name} HELP"));
    for request in REFUSED.split(';').map(str::to_owned).chain(helps) {
        let reply = run(redis, &request);
        assert!(reply.line.starts_with('-'), "{request}: {reply}");
    }
    let info = ask(redis, "INFO everything");
    assert!(!info.contains(r":\r\n"), "a field is empty: {info}");
    for unmeasured in ["used_memory_lua", "master_replid", "latest_fork_usec"] {
        assert_eq!(field(&info, unmeasured), "absent");
    }
}

#[test]
fn each_daemon_has_its_own_run_id_on_all_threads() {
    let store = Settings { threads: 2, ..Settings::default() }.start();
    let ids = [store.on_thread(0), store.on_thread(1), store.raw(1), store.raw(2)]
        .map(|mut redis| field(&ask(&mut redis, "INFO server"), "run_id").to_owned());
    assert!(ids.iter().all(|id| id.len() == 40 && id.bytes().all(|it| it.is_ascii_hexdigit())), "{ids:?}");
    assert!(ids[0] == ids[1] && ids[1] != ids[2] && ids[2] != ids[3], "{ids:?}");
}

#[test]
fn latency_histograms_start_again_at_resetstat() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    assert!(
        ask(redis, "GET a; GET b; LATENCY HISTOGRAM get GET nothing").starts_with("*2 $3 get *4 $5 calls :2")
    );
    check(redis, "CONFIG RESETSTAT; LATENCY HISTOGRAM get", "*0");
    check(redis, "CONFIG SET latency-tracking no", "+OK");
    assert!(ask(redis, "LATENCY HISTOGRAM").contains("latency tracking is off"));
}

#[test]
fn what_concerns_all_users_is_refused_to_one_with_prefixes() {
    let store = Settings::single(1).start();
    store.set_users(&[user("root", "read,write,admin"), user("tenant", "read,write,admin own/")]);
    check(&mut store.login("root"), "ACL USERS", "*2 $4 root $6 tenant");
    let tenant = &mut store.login("tenant");
    let show = format!("SCRIPT SHOW {}", run(tenant, "SCRIPT LOAD return(1)").body);
    for request in
        ["ACL USERS", "LATENCY HISTOGRAM", &show, "EVAL return(redis.call('pubsub','numsub','c')) 0"]
    {
        let reply = run(tenant, request).line;
        assert!(reply.starts_with('-') && reply.contains("NOPERM"), "{request}: {reply}");
    }
}

#[test]
fn a_script_counts_the_subscribers_of_all_daemons_and_writes_once() {
    let store = Store::start();
    let _subscribers =
        [(0, "SUBSCRIBE news"), (1, "PSUBSCRIBE n*"), (2, "SUBSCRIBE news")].map(|(daemon, command)| {
            let mut redis = store.raw(daemon);
            run(&mut redis, command);
            redis
        });
    let redis = &mut store.raw(0);
    store.until("the subscriptions", || ask(redis, "PUBSUB NUMSUB news") == "*2 $4 news :2");
    check(redis, "EVAL return(redis.call('pubsub','numsub','news','other')) 0", "*4 $4 news :2 $5 other :0");
    let add = "EVAL return(redis.call('incrby','sum',redis.call('pubsub','numsub','news')[2]+1)) 1 sum";
    check(redis, add, ":3");
    check(redis, add, ":6");
}
