//! Settings from environment variables.

use std::assert_matches;

use super::*;

fn source(variables: &[(&str, &str)]) -> Source {
    let variables = variables.iter().map(|(name, value)| (format!("HAYSTACK_{name}").into(), value.into()));
    Source { environment: Environment::new(variables), ..Source::default() }
}

fn load(variables: &[(&str, &str)], file: &str) -> Result<Resolved, Failure> {
    source(variables).resolve_on(&host(), parse(Path::new("/etc/h.toml"), file).unwrap())
}

const ALONE: (&str, &str) = ("FOUNDERS", "127.0.0.1");

#[test]
fn every_key_has_a_variable_that_equals_its_flag() {
    for key in KEYS {
        let value = any_value(key);
        let flags =
            Settings::from_iter_safe(["run".to_owned(), format!("--{}={value}", key.replace('_', "-"))]);
        let environment = source(&[("SEEDS", "1"), (&key.to_uppercase(), value)]).environment;
        let expected = flags.unwrap().over(Settings { seeds: vec!["1".to_owned()], ..Settings::default() });
        assert_eq!(environment.over(Settings::default(), &mut Places::default()), expected);
    }
}

#[test]
fn variables_override_the_file_and_yield_to_flags() {
    let mut source =
        source(&[("ZONE", "variable"), ("HOST", "variable"), ("NAME", ""), ("STATE_DIR", "here")]);
    source.flags.host = Some("flag".to_owned());
    let file = "founders = ['127.0.0.1']\nname = 'file'\nzone = 'file'\nhost = 'file'\nstate_dir = 'there'";
    let resolved = source.resolve_on(&host(), parse(Path::new("/etc/h.toml"), file).unwrap()).unwrap();
    assert_eq!([resolved.node.name, resolved.node.zone, resolved.node.host], ["file", "variable", "flag"]);
    assert_eq!(resolved.state_dir, Path::new("here"));
}

#[test]
fn lists_sizes_and_addresses_take_their_usual_spellings() {
    for list in [
        "127.0.0.1,127.0.0.2",
        "127.0.0.1, 127.0.0.2,\n",
        "'127.0.0.1 127.0.0.2'",
        r#"["127.0.0.1", "127.0.0.2"]"#,
    ] {
        let more =
            [("MEMORY_LIMIT", "256mb"), ("DURABLE", "\"1\""), ("RESP", "localhost"), ("METRICS", "[::]")];
        let resolved = load(&[&more[..], &[("FOUNDERS", list)]].concat(), "").unwrap();
        assert_eq!(resolved.node.founder_names, ["127.0.0.1", "127.0.0.2"]);
        assert_eq!((resolved.node.memory_limit, resolved.durable), (256 << 20, true));
        assert_eq!(resolved.resp.unwrap().addr, "127.0.0.1:6379".parse().ok());
        assert_eq!(resolved.metrics, "[::]:9742".parse().ok());
    }
}

#[test]
fn a_bad_variable_gets_one_message_in_terms_of_variables() {
    for (variable, message) in [
        (("TLS_CERT", "c"), "HAYSTACK_TLS_CERT: unknown variable: did you mean `HAYSTACK_RESP_TLS_CERT`?"),
        (("USERS", "u"), "HAYSTACK_USERS: unknown variable: did you mean `HAYSTACK_RESP_USERS`?"),
        (("REPLICAS", "three"), "HAYSTACK_REPLICAS: expected a whole number, found `three`"),
        (("MAXMEMORY", "1gb"), "HAYSTACK_MAXMEMORY: unknown variable: did you mean `HAYSTACK_MEMORY_LIMIT`?"),
        (
            ("PASSWORD", "hunter2"),
            "HAYSTACK_PASSWORD: unknown variable: did you mean `HAYSTACK_RESP_PASSWORD`?",
        ),
        (
            ("RESP_TLS_CERT", "c"),
            "HAYSTACK_RESP_TLS_KEY: missing: `HAYSTACK_RESP_TLS_CERT` needs its private key",
        ),
        (
            ("KEY_FILE", &cluster_key()),
            "HAYSTACK_KEY_FILE: expected the path of a file, found its content: store that in a file",
        ),
    ] {
        let failure = load(&[ALONE, variable], "").unwrap_err();
        assert_eq!(source(&[ALONE]).environment.respell(&failure.to_string()), message);
    }
    let pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----";
    let told = load(&[ALONE, ("RESP_TLS_CERT", pem), ("RESP_TLS_KEY", pem)], "").unwrap_err().to_string();
    assert!(told.contains("found its content") && !told.contains("hunter2"), "{told}");
    let text = "set `durable = true`, `seeds = [\"a\", \"b\"]` or `name = \"x y\"`; not name or `other`";
    let respelled =
        "set `HAYSTACK_DURABLE=true`, `HAYSTACK_SEEDS=a,b` or `HAYSTACK_NAME=x y`; not name or `other`";
    assert_eq!(source(&[ALONE]).environment.respell(text), respelled);
    assert_eq!(source(&[("ZONE", "z")]).environment.respell(text), text);
}

#[test]
fn variables_of_kubernetes_services_and_other_programs_are_no_errors() {
    let links = [
        ("PORT", "tcp://10.0.0.1:6379"),
        ("SERVICE_HOST", "10.0.0.1"),
        ("SERVICE_PORT_REDIS", "6379"),
        ("REDIS_PORT", "tcp://10.0.0.1:6379"),
        ("PORT_6379_TCP_PROTO", "tcp"),
        ("CONNECT", "n1"),
        ALONE,
    ];
    assert_eq!(load(&links, "").unwrap().warnings, [""; 0]);
    assert_eq!(load(&[ALONE, ("KITCHEN", "1")], "").unwrap().warnings.len(), 1);
    assert_eq!(
        load(&[("SEED", "1"), ("KITCHEN", "1")], "founders = ['127.0.0.1']").unwrap().warnings.len(),
        1
    );
}

#[test]
fn a_quoted_password_is_warned_of() {
    let warnings = load(&[ALONE, ("RESP_PASSWORD", "\"hunter2\"")], "").unwrap().warnings;
    assert_matches!(&warnings[..], [one] if one.contains("RESP_PASSWORD") && !one.contains("hunter2"));
}

#[test]
fn an_empty_durable_means_the_default() {
    assert!(load(&[ALONE, ("DURABLE", "")], "").unwrap().durable);
}

#[test]
fn variables_shared_with_haystackctl_do_not_change_a_daemon_that_has_a_file() {
    let (_dir, key) = key_file(&cluster_key(), 0o600);
    let shell = [("KEY_FILE", &*key), ("CLUSTER", "other")];
    let resolved = load(&shell, "founders = ['127.0.0.1']").unwrap();
    assert!(resolved.node.keys.is_empty() && resolved.cluster == "haystack");
    let resolved = load(&[shell[0], shell[1], ALONE], "").unwrap();
    assert!(resolved.node.keys.is_cluster() && resolved.cluster == "other");
    assert!(
        load(&shell, "founders = ['n2']\nlisten = '[::]'").unwrap().node.keys.is_cluster(),
        "it needs a key"
    );
}

#[test]
fn a_password_replaces_the_users_file_and_is_never_shown() {
    let (_dir, file) = key_file("hunter2\n", 0o444);
    let open = [ALONE, ("RESP", "[::]"), ("INSECURE_RESP_WITHOUT_TLS", "yes-i-know")];
    let with = |more: &[(&str, &str)]| load(&[&open, more].concat(), "");
    let direct = ("RESP_PASSWORD", "hunter2");
    let in_file = ("RESP_PASSWORD_FILE", &*file);
    for password in [direct, in_file] {
        let resolved = with(&[password]).unwrap();
        assert!(!format!("{resolved} {resolved:?}").contains("hunter2"));
        assert_eq!(resolved.resp.unwrap().users.unwrap().count(), 1);
    }
    assert!(with(&[]).unwrap_err().to_string().contains("HAYSTACK_RESP_PASSWORD"));
    assert!(with(&[direct, in_file]).unwrap_err().to_string().contains("only one"));
    for line in ["requirepass = hunter2", "requirepass hunter2", "resp_password = 'hunter2'"] {
        let told = load_text(line).unwrap_err().to_string();
        assert!(!told.contains("hunter2") && told.contains("resp_password_file"), "{told}");
    }
}
