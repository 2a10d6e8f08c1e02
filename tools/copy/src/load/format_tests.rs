//! Detection and parsing of every input format, from raw bytes to records.

use std::io::{self, Cursor, Read, Write as _};

use flate2::{Compression, write::GzEncoder};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::Load;
use super::batch::Content;
use super::{input, source};
use crate::lines::{DumpWriter, Record};

const TSV: &str = "oslo\tno\nköln\t🏰\n";
const RECORDS: [&str; 2] = ["oslo=no", "köln=🏰"];

/// Returns one byte per read.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.0).take(1).read(buffer)
    }
}

fn args(line: &str) -> Load {
    let value = |flag| line.split(' ').skip_while(|word| *word != flag).nth(1);
    Load {
        file: line.split(' ').next().unwrap().into(),
        format: value("--format").unwrap_or("auto").parse().unwrap(),
        delimiter: value("--delimiter").map(|text| if text == "tab" { b'\t' } else { text.as_bytes()[0] }),
        header: line.contains("-header").then(|| line.contains("--header")),
        db: None,
    }
}

/// Parses `reader` with the `load` arguments in `line`. Returns the records as `key=value`, and all error messages.
fn stream(line: &str, reader: impl Read + Send + 'static, is_pipe: bool) -> (Vec<String>, String) {
    let mut records = Vec::new();
    let mut errors = String::new();
    let source = match source::open(Box::new(reader), is_pipe, &args(line)) {
        Ok(source) => source,
        Err(error) => return (records, error),
    };
    for batch in input::start(source.reader, source.parser) {
        for line in batch.map_err(|error| errors += &error).unwrap_or_default() {
            match line.content {
                Content::Record(Record { key, value, ttl_ms, .. }) => {
                    let ttl = ttl_ms.map_or_else(String::new, |ms| format!(" for {ms}"));
                    records.push(String::from_utf8_lossy(&[key, value].join(&b'=')).into_owned() + &ttl);
                }
                Content::Bad(bad) => errors += &format!("line {}: {bad}", line.number),
                Content::Blank => {}
            }
        }
    }
    (records, errors)
}

fn load(line: &str, bytes: impl Into<Vec<u8>>) -> (Vec<String>, String) {
    stream(line, Cursor::new(bytes.into()), false)
}

fn clean(records: &[&str]) -> (Vec<String>, String) {
    (records.iter().map(ToString::to_string).collect(), String::new())
}

#[test]
fn consul_namespaces_are_accepted_and_never_merged() {
    let record = |scope: &str| format!(r#"{{"key":"k","flags":0,"value":"MQ=="{scope}}}"#);
    let plain = record("");
    let default = record(r#","namespace":"default","partition":"default""#);
    let team = record(r#","namespace":"team""#);
    let europe = record(r#","namespace":"team","partition":"eu""#);
    assert_eq!(load("-", format!("[{plain},{default}]")), clean(&["k=1", "k=1"]));
    assert_eq!(load("-", format!("[{europe}]")), clean(&["k=1"]));
    for mixed in [format!("[{plain},{team}]"), format!("[{team}]\n[{europe}]")] {
        let (records, errors) = load("-", mixed);
        assert!(records.is_empty() && errors.contains("--format consul-namespaces"), "{errors}");
    }
    // Mixed namespaces are also rejected if the second first appears beyond the sample used for format detection.
    let (records, errors) = load("-", format!("[{}{europe}]", format!("{team},").repeat(6000)));
    assert!(records.len() == 6000 && errors.contains("--format consul-namespaces"), "{errors}");
    assert_eq!(
        load("- --format consul-namespaces", format!("[{plain},{team},{europe}]")),
        clean(&["default/default/k=1", "default/team/k=1", "eu/team/k=1"])
    );
    let (records, errors) = load("-", r#"[{"key":"k","value":"1","namespace":"team"}]"#);
    assert!(records.is_empty() && errors.contains("only Consul exports"), "{errors}");
}

#[test]
fn etcd_gateway_json_loads_and_unsupported_etcdctl_output_is_detected() {
    let gateway =
        r#"{"header":{"revision":"5"},"kvs":[{"key":"aw==","version":"1","value":"MQ=="}],"count":"1"}"#;
    assert_eq!(load("-", gateway), clean(&["k=1"]));
    assert!(load("-", "\"ClusterID\" : 1\n\"MemberID\" : 2\n").1.contains("-w json"));
    let resembles = |text: &str| super::detect::Sample::new(text.as_bytes(), true).resembles_etcd_listing();
    assert!(resembles("/app/a\none\n/app/b\n\n"));
    assert!(!resembles("/a\n/b\n/c\n/d\n") && !resembles("a\nb\nc\nd\n"));
}

#[test]
fn json_and_csv_records_may_have_a_time_to_live() {
    let record = r#"{"key":"a","value":"1","ttl_ms":500}"#;
    for (line, text) in [
        ("-", format!("{record}\nb\t2\n")),
        ("x.json", format!(r#"[{record}, {{"key":"b","value":"2","ttl_ms":null}}]"#)),
        ("-", format!("{}\nb\t2\n", record.replace("500", "500.0"))),
        ("x.json", format!(r#"[{}, {{"key":"b","value":"2"}}]"#, record.replace("500", "\"500\""))),
        ("x.csv", "key,value,ttl_ms\na,1,500\nb,2,\n".to_owned()),
        ("x.csv", "key,value,ttl_ms\na,1,500.0\nb,2,\n".to_owned()),
        ("x.tsv --delimiter tab", "key\tvalue\tttl_ms\na\t1\t500\nb\t2\t\n".to_owned()),
        ("x.csv --header", "TTL_ms;note;key;value\n500;x;a;1\n;y;b;2\n".to_owned()),
    ] {
        assert_eq!(load(line, text), clean(&["a=1 for 500", "b=2"]), "{line}");
    }
    let (records, errors) = load("x.tsv --header", "key\tvalue\tttl_ms\na\t1\t500\n");
    assert!(records.is_empty() && errors.contains("--delimiter tab"), "{errors}");
    for ttl in ["30s", "5.000", "1.5", "8.64E+07"] {
        let (records, errors) = load("x.csv", format!("key,value,ttl_ms\na,1,{ttl}\nb,2\n"));
        assert_eq!(records, ["b=2"]);
        assert!(errors.starts_with("line 2: `ttl_ms` must be a whole number"), "{errors}");
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(order).collect()
}

#[test]
fn every_format_loads_in_every_encoding() {
    let a = r#"{"key": "oslo", "value": "no"}"#;
    let b = r#"{"value": "🏰", "key": "köln"}"#;
    let consul =
        r#"[{"key":"oslo","flags":0,"value":"bm8="},{"key":"köln","flags":null,"value":"8J+PsA=="}]"#;
    let etcd = r#"{"header":{"revision":3},"kvs":[{"key":"b3Nsbw==","version":1,"value":"bm8="},{"key":"a8O2bG4=","value":"8J+PsA=="}],"count":2}"#;
    let pretty = |text: &str| format!("{:#}", text.parse::<serde_json::Value>().unwrap());
    for (line, text) in [
        ("-", TSV),
        ("-", "oslo\tno\n   \n\t\nköln\t🏰"),
        ("- --header", &format!("city\tnote\n{TSV}")),
        ("f.csv", "oslo,no\nköln,🏰\n"),
        ("F.CSV.gz", "Value;Key\nno;\"oslo\"\n;\n🏰;köln"),
        ("- --format csv --header", "id,key,value\n1,oslo,no\n2,köln,🏰\n"),
        ("- --delimiter tab", TSV),
        ("-", &format!("{a}\n{b}\n")),
        ("-", &format!("  {a}\n\t{b}\n")),
        ("-", &format!("[{a},{b}]")),
        ("-", &format!("[\n{a},\n{b}\n]\n")),
        ("-", &format!("{}\n{}\n", pretty(a), pretty(b))),
        ("-", consul),
        ("-", &pretty(consul).replace("  ", "\t")),
        ("-", etcd),
        ("-", &pretty(etcd)),
    ] {
        let crlf = text.replace('\n', "\r\n");
        let (head, tail) = text.as_bytes().split_at(5);
        for bytes in [
            text.into(),
            format!("\u{feff}{crlf}").into(),
            utf16(&crlf, u16::to_le_bytes),
            gzip(&utf16(text, u16::to_be_bytes)),
            [gzip(head), gzip(tail)].concat(),
        ] {
            assert_eq!(load(line, &bytes[..]), clean(&RECORDS), "{line}: {text}");
            assert_eq!(stream(line, Trickle(Cursor::new(bytes)), true), clean(&RECORDS), "pipe: {text}");
        }
    }
}

#[test]
fn a_dump_loads_even_if_its_first_key_or_file_name_suggests_another_format() {
    let keys = [
        "[",
        "[]",
        "[1]",
        "[{",
        r#"[{"key":"a","value":"b"}]"#,
        r#" {"key":"a","value":"b"}"#,
        " {",
        "{tag}",
        "a,b",
        "key,value",
        "a;b",
        "\"",
        "key",
        "BZh9",
        "PAR1",
        "#",
        "<?xml",
    ];
    for key in keys {
        for name in ["-", "f.tsv", "f.json", "f.csv"] {
            assert_eq!(
                load(name, format!("{key}\tv\nz\t1\n")),
                clean(&[&format!("{key}=v"), "z=1"]),
                "{name}"
            );
            assert_eq!(load(name, format!("{key}\nz\t1\n")), clean(&[&format!("{key}="), "z=1"]), "{name}");
        }
        assert_eq!(load("-", format!("{key}\tv\n")), clean(&[&format!("{key}=v")]));
        assert_eq!(load("-", format!("{key}\nz\n")), clean(&[&format!("{key}="), "z="]));
    }
    assert_eq!(load("- --format tsv", "a,b\nc,d\n"), clean(&["a,b=", "c,d="]));
    assert_eq!(load("- --format dump", "  \nk\t\0\n"), clean(&["  =", "k=\0"]));
    assert_eq!(load("-", " \t \n"), clean(&[" = "]));
    assert_eq!(load("words --format dump", b"A\ncaf\xe9\n").0.len(), 2);
}

#[test]
fn ambiguous_or_unsupported_input_yields_no_record_and_names_the_remedy() {
    let cases: &[(&str, &[u8], &str)] = &[
        ("-", b"a,b\nc,d\n", "--format csv"),
        ("-", b"[\n \"a\",\n \"b\"\n]\n", "--format json"),
        ("-", b"{\n \"a\": \"b\"\n}\n", "JSON array"),
        ("-", b"  \na\tb\n", "--format dump"),
        ("f.csv", b"a;1,5\nb;2,5\n", "--delimiter"),
        ("f.csv", b"name,city\na,b\n", "--no-header"),
        ("f.csv", b"city,people\na,1\nb,2\n", "--no-header"),
        ("f.csv", b"Report,\nkey,value\na,b\n", "above its header"),
        ("- --header", b"name\tprice\na\t1\t5000\n", "line 2 has more than two columns"),
        ("f.csv", b"Report,\na,b\n", "a title"),
        ("f.csv --header", b"Price list,\r\nName,Price\r\nx,1\r\n", "a title"),
        ("f.csv --header", b"Price list\r\n\r\nName;Price\r\nx;1\r\n", "a title"),
        ("-", b"```tsv\na\t1\nb\t2\n```\n", "a title"),
        ("-", b"Report\n\nkey\tvalue\na\tb\n", "above its header"),
        ("- --header", b"Value\tKey\nb\ta\n", "--delimiter tab"),
        ("-", b"a\tM\xfcller\n", "WINDOWS-1252"),
        ("-", b"/app/a\none\n/app/b\ntwo\n", "-w json"),
        ("f.csv", b"\"a\"b,c\n", "closing quote"),
        ("f.csv", b"a,b,c\n", "2 CSV columns"),
        ("f.csv", b"a, b\nc, d\n", "space after"),
        ("f.csv", b"key\tvalue\na\tb\n", "--delimiter tab"),
        ("-", b"note\n[\n {\n  \"key\": \"a\",\n", "stray text"),
        ("f.csv", b"key,value\na\tb,c\n", "--format csv"),
        ("f.yaml", b"a: b\n", "--format tsv"),
        ("-", b"a\tb\rc\td\r", "CR only"),
        ("-", b"\x28\xb5\x2f\xfd\x04", "zstd"),
        ("- --format tsv", b"PK\x03\x04\x14\0", "zip"),
        ("-", b"a\0\t\0b\0", "UTF-16LE"),
        ("-", b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
        ("-", b"\x7fELF\x02\x01\0", "binary"),
    ];
    for (line, bytes, remedy) in cases {
        let (records, error) = load(line, *bytes);
        assert!(records.is_empty() && error.contains(remedy), "{remedy}: {records:?} {error}");
    }
}

#[test]
fn a_spreadsheets_table_is_refused_with_its_cause_and_loads_with_the_remedy() {
    const AS_TABLE: &str = "--delimiter tab";
    let cases: &[(&str, &str, &str, &[&str])] = &[
        (
            "a\t1\r\nb\t\"x\ny\"\r\n",
            "line 2 has a quoted cell with a line break",
            AS_TABLE,
            &["a=1", "b=x\ny"],
        ),
        ("a\t\"x\n\n\"\"y\"\"\nz\"\n", "line 1 has a quoted cell", AS_TABLE, &["a=x\n\n\"y\"\nz"]),
        ("a\t1\nb\t\"{\"\"c\"\":2}\"\n", "line 2 has a quoted cell", AS_TABLE, &["a=1", "b={\"c\":2}"]),
        ("a\t1\r\nb\t\"x, y\"\r\n", "line 2 has a quoted cell", AS_TABLE, &["a=1", "b=x, y"]),
        ("\"a\"\t\"1\"\n", "line 1 has a quoted cell", AS_TABLE, &["a=1"]),
        ("value\tkey\n1\ta\n", "value before the key", AS_TABLE, &["a=1"]),
        ("a\t1\t\t\nb\t2\t\t\n", "more than two columns", AS_TABLE, &["a=1", "b=2"]),
        ("Key\tValue\r\na\t1\r\n", "may be a header", "--header", &["a=1"]),
        ("Customer export\na\t1\n", "a title", "--no-header", &["Customer export=", "a=1"]),
        ("Customers\t\n\t\na\t1\n", "a title", "--no-header", &["Customers=", "a=1"]),
        ("a\t\"x\ny\"\r\nb\t2\r\n", "line 1 has a quoted cell", AS_TABLE, &["a=x\ny", "b=2"]),
        ("a;x\nb;y\n", "may be CSV", "--format csv", &["a=x", "b=y"]),
        ("a|x\nb|y\n", "may be CSV", "--format csv", &["a=x", "b=y"]),
    ];
    for (text, cause, remedy, meant) in cases {
        for name in ["f.tsv", "f.txt", "-"] {
            let (records, error) = stream(name, text.as_bytes(), true);
            assert!(
                records.is_empty() && error.contains(cause) && error.contains(remedy),
                "{text:?}: {error}"
            );
            assert_eq!(load(&format!("{name} {remedy}"), *text), clean(meant), "{text:?}");
        }
    }
    // These are records in any dump.
    assert_eq!(
        load("-", "a\t\"json\"\nb\t\"open\nkey\tvalue\n"),
        clean(&["a=\"json\"", "b=\"open", "key=value"])
    );
    assert_eq!(load("-", "key\tvalue\n"), clean(&["key=value"]));
    let mut writer = DumpWriter::default();
    let mut dump = Vec::new();
    for (key, value) in [("/locks/a", ""), ("config", "x"), ("svc/web", ""), ("version", "1")] {
        writer.write(&Record::string(key.into(), value.into()), &mut dump);
    }
    assert_eq!(load("-", dump), clean(&["/locks/a=", "config=x", "svc/web=", "version=1"]));
}

#[test]
fn a_file_is_checked_to_its_end_before_the_first_write() {
    for (name, delimiter, last, cause) in [
        ("f.txt", "\t", &b"k\tM\xfcller\n"[..], "line 40001 is not valid UTF-8"),
        ("f.txt", "\t", b"k\t\"x\ny\"\n", "line 40001 has a quoted cell"),
        ("f.txt", "\t", b"k\tv\tnote\n", "line 40001 has more than two columns"),
        ("f.txt", "\t", b"\tv\n", "line 40001 has an empty key"),
        ("f.csv", ",", b"k,M\xfcller\n", "line 40001 is not valid UTF-8"),
    ] {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[format!("user:1{delimiter}Alice\n").repeat(40_000).as_bytes(), last].concat())
            .unwrap();
        io::Seek::rewind(&mut file).unwrap();
        let error = super::check_file(&file, &args(name)).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn redis_commands_yield_no_record_in_any_spelling() {
    for text in [
        "SET user:1 alice\nRPUSH queue a b\nHSET job:1 name mail\nEXPIRE user:1 60\n",
        "set a 1",
        "  Set 'a b' \"c \\\" d\" ex 5\n",
        "\"HSET\" \"h\" \"f\" \"v\"\n",
        "# seed\n\nSELECT 1\nflushdb\nMULTI\nsadd s a,b\nEXEC\n",
        "SET a {\"b\": 1, \"c\": 2}\n",
        "SET a \"b\tc\"\n",
        "SET\ta\t1\nSET\tb\t2\n",
        "SET a 1\nSET b 2\nSET c\t3\n",
        "set user:1 Ada Lovelace\n",
        "JSON.SET a $ 1\n",
        "SET a 1\nOK\nINCR a\n(integer) 2\n",
        "127.0.0.1:6379[2]> keys *\n1) \"a\"\n2) \"b\"\n",
        "$ redis-cli\nredis> SET a 1\n\"OK\"\n",
        "OK\n1700000000.000001 [0 127.0.0.1:50000] \"set\" \"a\" \"1\"\n",
        "#!/bin/sh\nredis-cli -n 1 set a 1\n",
        "#TS:1700000000\n*3\n$3\nSET\n$1\na\n$1\n1\n",
        "file appendonly.aof.1.base.rdb seq 1 type b\n",
    ] {
        let crlf = text.replace('\n', "\r\n");
        for bytes in [text.into(), format!("\u{feff}{crlf}").into(), gzip(&utf16(&crlf, u16::to_le_bytes))] {
            for (records, error) in
                [load("f.dump", &bytes[..]), stream("-", Trickle(Cursor::new(bytes)), true)]
            {
                assert!(records.is_empty() && error.contains("`redis-"), "{text}: {records:?} {error}");
            }
        }
    }
}

#[test]
fn keys_that_only_resemble_redis_commands_load() {
    for (line, text) in [
        ("-", "set\nget\ndel\nhset\n"),
        ("-", "set up\nget well soon\nset the record straight\nDel Mar\n"),
        ("-", "set in stone\nunder the weather\n"),
        ("-", "GET /index.html\nGET /about\n"),
        ("-", "SET a 1\tstores a string\nDEL a\tdeletes it\n"),
        ("-", "SET\ta 1\nDEL\ta\n"),
        ("f.dump", "set\tverb\tto put\n"),
        ("-", "SET a 1\nSET b 2\nc\t3\n"),
        ("f.csv", "SET a 1,x\nSET b 2,y\n"),
        ("- --format tsv", "SET a 1\n"),
    ] {
        let (records, error) = load(line, text);
        assert_eq!((records.len(), &*error), (text.lines().count(), ""), "{text}");
    }
    for key in ["SET a 1", "redis> get a"] {
        let mut dump = Vec::new();
        DumpWriter::default().write(&Record::string(key.into(), "".into()), &mut dump);
        assert_eq!(load("-", dump), clean(&[&format!("{key}=")]));
    }
}

#[test]
fn truncated_or_damaged_input_is_an_error_and_yields_no_partial_record() {
    let long = gzip(TSV.repeat(30_000).as_bytes());
    let wide = utf16(TSV, u16::to_le_bytes);
    let cases: &[(&str, &[u8], &str)] = &[
        ("-", &long[..long.len() - 20], "gzip"),
        ("-", &wide[..wide.len() - 4], "UTF-16"),
        ("-", br#"[{"key":"oslo","value":"no"}"#, "EOF"),
        ("-", br#"[{"key":"oslo","value":"no"}] x"#, "expected value"),
        ("-", br#"{"header":{},"kvs":[],"more":true,"count":9}"#, "0 of 9"),
        ("f.csv", b"oslo,no\r\n\r\nb,\"cut", "line 3"),
        ("f.csv", b"oslo,no\nb,\"x\nc,\"y\"\n", "closing quote"),
        ("f.csv", b"oslo,no\r\nb\r\n", "line 2: expected 2"),
    ];
    for (line, bytes, cause) in cases {
        let (records, error) = load(line, *bytes);
        assert!(error.contains(cause), "{cause}: {error}");
        assert!(records.iter().all(|record| RECORDS.contains(&record.as_str())), "{cause}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn an_endless_record_hits_the_size_limit() {
    for (line, start) in [("f.csv", "a,\""), ("-", "[{\"key\":\"")] {
        let (_, error) = stream(line, start.as_bytes().chain(io::repeat(b'x')), true);
        assert!(error.contains("exceeds"), "{error}");
    }
}

#[test]
fn records_arrive_while_the_pipe_is_still_open() {
    for (line, text) in [
        ("-", "k\n"),
        ("- --format csv", "a,b\nc"),
        ("- --format json", "[{\"key\":\"a\",\"value\":\"\"},\n"),
    ] {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(text.as_bytes()).unwrap();
        let source = source::open(Box::new(reader), true, &args(line)).unwrap();
        assert_eq!(input::start(source.reader, source.parser).recv().unwrap().unwrap().len(), 1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(0x6861_7973), ..ProptestConfig::default() })]

    #[test]
    fn any_dump_is_auto_detected(pairs in prop::collection::vec((r#"[\[\]{}",;|/ a1]{0,4}|key|value"#, r#"[ \t]?|["a]{1,4}|key|value"#), 0..5)) {
        let mut writer = DumpWriter::default(); let mut dump = Vec::new();
        for (key, value) in &pairs {
            writer.write(&Record::new(key.to_string().into(), value.to_string().into()).unwrap(), &mut dump);
        }
        let expected = pairs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        prop_assert_eq!(load("-", dump), (expected, String::new()));
    }
}
