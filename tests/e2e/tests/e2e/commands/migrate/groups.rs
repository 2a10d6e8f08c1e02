//! Consumer groups in every way in and out.

use super::*;

/// Creates the stream `KEYS[1]` with `ARGV[1]` pending entries in each of two groups, whose names sort differently by
/// length and by bytes. Some of the entries are trimmed, deleted or claimed.
const FILL_GROUPS: &str = "local key, count = KEYS[1], tonumber(ARGV[1])
for i = 1, count + 2 do redis.call('XADD', key, i .. '-1', 'f', i) end
for _, group in ipairs({'z', 'aa'}) do
    redis.call('XGROUP', 'CREATE', key, group, 0)
    redis.call('XREADGROUP', 'GROUP', group, 'first', 'COUNT', 2, 'STREAMS', key, '>')
    redis.call('XREADGROUP', 'GROUP', group, '\\255', 'COUNT', count - 2, 'STREAMS', key, '>')
end
for i = 1, count, 3 do redis.call('XCLAIM', key, 'z', 'late', 0, i .. '-1', 'TIME', 1000 + i, 'RETRYCOUNT', i) end
redis.call('XGROUP', 'CREATE', key, 'unknown', '2-1')
redis.call('XGROUP', 'CREATECONSUMER', key, 'unknown', 'idle')
redis.call('XTRIM', key, 'MINID', 2)
redis.call('XDEL', key, '3-1', count .. '-1')";

impl Redis {
    /// Creates three streams, one of them larger than a part.
    pub(super) fn fill_groups(&mut self) {
        for arguments in [("few", 5), ("many", 2100)] {
            redis::cmd("EVAL").arg((FILL_GROUPS, 1, arguments)).exec(&mut self.connection).unwrap();
        }
        self.run("XGROUP CREATE empty g $ MKSTREAM");
    }

    /// All that Redis tells about those streams, except for its own storage and the times of consumers.
    pub(super) fn groups(&mut self) -> Vec<redis::Value> {
        fn strip(value: redis::Value) -> redis::Value {
            let redis::Value::Array(items) = value else { return value };
            let names = ["seen-time", "active-time", "radix-tree-keys", "radix-tree-nodes"];
            let omitted = names.map(|name| redis::Value::BulkString(name.into()));
            let pairs = items.chunks(2).filter(|pair| !omitted.contains(&pair[0]));
            redis::Value::Array(pairs.flatten().cloned().map(strip).collect())
        }
        let info = |key| strip(call(&mut self.connection, &format!("XINFO STREAM {key} FULL COUNT 0")));
        ["few", "many", "empty"].map(info).into()
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn groups_survive_an_import_a_backup_a_dump_and_an_export() {
    let [source, target] = [(); 2].map(|()| cluster());
    let [mut from, mut to] = [(); 2].map(|()| Redis::start(&[]));
    from.fill_groups();
    from.run("ACL SETUSER reader on >secret ~* +@read +info +select");
    assert_eq!(counts(&import(&source, &format!("reader:secret@{}/0", from.address), 0)), [3, 0, 3]);
    let dump = ok(&source, "dump --db 0");
    let file = from.dir.path().join("backup").display().to_string();
    ok(&source, &format!("backup {file}"));
    let destination = format!("{}/0", to.address);
    for (line, input) in [
        (format!("restore {file}"), ""),
        (format!("restore --prefix= {file}"), ""),
        ("load -".to_owned(), &dump),
    ] {
        ok(&target, "delete --prefix= --yes");
        run(&target, &line, input, 0);
        assert!(ok(&target, "dump --db 0") == dump, "{line}");
    }
    assert_eq!(counts(&export(&target, &destination, 0)), [3, 0, 3]);
    assert!(to.groups() == from.groups());
    assert!(run(&target, "get few", "", 0).1.contains("4 elements"));

    for change in
        ["XACK few aa 1-1", "XCLAIM few z late 0 4-1 TIME 7 JUSTID", "XGROUP SETID few aa 5-1 ENTRIESREAD 1"]
    {
        to.run(change);
        assert_eq!(
            problems(&export(&target, &format!("{destination} --prefix few"), 1)),
            json!({ "conflict": 1 })
        );
        export(&target, &format!("{destination} --prefix few --overwrite"), 0);
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn groups_move_with_the_commands_of_redis_5() {
    let cluster = cluster();
    let [mut from, mut to] = [(); 2].map(|()| Redis::start(&[]));
    redis::cmd("EVAL").arg((FILL_GROUPS, 1, "few", 5)).exec(&mut from.connection).unwrap();
    let old = |redis: &Redis| {
        let address = proxy(&redis.address, |words| match &*words[0] {
            "INFO" => Some("$20\r\nredis_version:5.0.14\r\n"),
            _ if ["FULL", "CREATECONSUMER", "ENTRIESADDED", "ENTRIESREAD"]
                .iter()
                .any(|it| words.contains(&(*it).into())) =>
            {
                Some("-ERR syntax error\r\n")
            }
            _ => None,
        });
        format!("{address}/0")
    };
    import(&cluster, &old(&from), 0);
    export(&cluster, &old(&to), 0);
    for line in ["XPENDING few z", "XPENDING few aa", "XGROUP CREATECONSUMER few unknown idle"] {
        assert_eq!(
            call::<redis::Value>(&mut to.connection, line),
            call(&mut from.connection, line),
            "{line}"
        );
    }
}

#[test]
fn load_refuses_a_pending_entry_without_its_consumer() {
    let cluster = cluster();
    let pending = json!([{ "group": "g", "id": "1-1", "consumer": "c", "delivered_ms": 1, "deliveries": 1 }]);
    let groups = json!([{ "name": "g", "last_id": "1-1" }]);
    let stream =
        json!({ "key": "s", "type": "stream", "groups": groups, "pending": pending, "elements": [] });
    let (_, said) = run(&cluster, "load -", stream.to_string(), 2);
    assert!(said.contains(r#"`consumers` lacks "c""#) && ok(&cluster, "list").is_empty(), "{said}");
}
