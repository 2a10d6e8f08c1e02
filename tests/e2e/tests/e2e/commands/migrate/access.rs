//! The ways to reach Redis and to log in.

use super::*;

/// Makes what tutorials make: an authority for `localhost`, and a certificate of X.509 version 1 with only a common
/// name. `other` has the authority's name, but another key.
const CERTIFICATES: &str = "new='openssl req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
    for name in ca other; do
        $new -x509 -subj /CN=ca -addext subjectAltName=DNS:localhost -keyout $name.key -out $name.crt
    done
    $new -subj /CN=leaf.example -keyout leaf.key | openssl x509 -req -CA ca.crt -CAkey ca.key -out leaf.crt
    mkdir trusted && cp ca.crt trusted";

#[test]
#[ignore = "tests/run e2e: needs redis-server and openssl"]
fn tls_sockets_and_passwords_work_as_in_valkey_cli_and_redis_py() {
    let cluster = cluster();
    let mut redis = Redis::start(&["--unixsocket", "socket"]);
    let dir = redis.dir.path().to_owned();
    let tls = ports::address();
    checked(&Command::new("sh").args(["-ec", CERTIFICATES]).current_dir(&dir).output().unwrap(), 0);
    let plain = redis.address.clone();
    let (host, port) = tls.split_once(':').unwrap();
    let check = |rest: &str, status, phrase: &str| {
        let mut command = command(&cluster, &format!("import -n 0 {rest}"));
        let (_, said) = checked(&feed(command.current_dir(&dir), b"p@ss\n"), status);
        assert!(said.contains(phrase), "{rest}: {said}");
    };
    let serve = |name: &str| format!("CONFIG SET tls-cert-file {name}.crt tls-key-file {name}.key");
    redis.run(&format!(
        "SET k v; {} tls-ca-cert-file ca.crt tls-auth-clients no tls-port {port}",
        serve("ca")
    ));
    let url = format!("rediss://{tls}");
    let verified = "verified 1";
    check(&url, 3, "--cacert");
    check(&format!("{url} --cacert other.crt"), 3, "--cacert");
    check(&format!("{url}?ssl_ca_certs=ca.crt"), 3, "not valid for name");
    check(&format!("{url}?ssl_ca_certs=ca.crt --sni localhost"), 0, verified);
    check(&format!("{url}?ssl_ca_certs=ca.crt&ssl_check_hostname=False"), 0, verified);
    check(&format!("{url}?ssl_cert_reqs=CERT_NONE"), 0, verified);
    check(&format!("-h {host} -p {port} --tls --cacertdir trusted"), 3, "not valid for name");
    check(&format!("-h {host} -p {port} --tls --cacertdir trusted --sni localhost"), 0, verified);

    redis.run(&format!("{} tls-auth-clients yes", serve("leaf")));
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        redis.run(&format!("CONFIG SET tls-protocols {protocol}"));
        let query = "ssl_ca_path=trusted&ssl_certfile=leaf.crt&ssl_keyfile=leaf.key";
        check(&format!("{url}?{query} --sni leaf.example"), 0, verified);
        check(&format!("{url}?{query} --sni wrong.example"), 3, "--sni");
    }
    check(&format!("{tls} --insecure --cert leaf.crt --key leaf.key"), 0, verified);
    check(&format!("{tls} --cacert other.crt --cert leaf.crt --key leaf.key"), 3, "UnknownIssuer");
    check(&format!("{tls} --insecure --cert ca.crt --key leaf.key"), 2, "does not belong");
    check(&format!("{tls} --key leaf.key"), 2, "--key-file");

    check(&format!("redis://:unneeded@{plain}"), 0, verified);
    redis.run("ACL SETUSER app on >other ~* +@all");
    check(&format!("redis://app@{plain} --pass wrong"), 3, "rejected");
    redis.run("CONFIG SET requirepass p@ss");
    for rest in [
        format!("valkey://p%40ss@{plain}"),
        format!("-u redis://app@{plain}?password=other&socket_timeout=5"),
        format!("unix://app:other@{}/socket", dir.display()),
        "-s socket --user app -a other".to_owned(),
        "socket --askpass".to_owned(),
    ] {
        check(&rest, 0, verified);
    }
}

/// Makes an authority, and certificates from it. `address` gets the IP address in `$0`.
const HOST_CERTIFICATES: &str = r#"new='openssl req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
    $new -x509 -subj /CN=ca -keyout ca.key -out ca.crt
    issue() {
        name=$1; shift
        $new -keyout $name.key "$@" | openssl x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -out $name.crt
    }
    issue address -subj /CN=redis -addext subjectAltName=IP:$0
    issue service -subj /CN=redis -addext subjectAltName=DNS:localhost
    issue other -subj /CN=$0 -addext subjectAltName=IP:192.0.2.1
    issue wildcard -subj '/CN=*.example.org'"#;

/// A Redis with a TLS port on `localhost`, and that port.
fn tls_redis(flags: &[&str]) -> (Redis, u16) {
    let port: u16 = ports::address().rsplit_once(':').unwrap().1.parse().unwrap();
    // Redis 7.0 decides at its start which port a cluster's node announces.
    let mut redis = Redis::start(&[flags, &["--cluster-announce-port", &port.to_string()]].concat());
    let certificates = ["-ec", HOST_CERTIFICATES, "127.0.0.1"];
    checked(&Command::new("sh").args(certificates).current_dir(redis.dir.path()).output().unwrap(), 0);
    present(&mut redis, "other");
    redis.run(&format!("CONFIG SET tls-ca-cert-file ca.crt tls-auth-clients no tls-port {port}"));
    (redis, port)
}

fn present(redis: &mut Redis, name: &str) {
    redis.run(&format!("CONFIG SET tls-cert-file {name}.crt tls-key-file {name}.key"));
}

#[test]
#[ignore = "tests/run e2e: needs redis-server and openssl"]
fn a_server_with_the_certificate_of_another_host_gets_neither_password_nor_data() {
    let cluster = cluster();
    cluster.order(&["put", "session", "alice"]);
    let (mut redis, port) = tls_redis(&[]);
    let dir = redis.dir.path().to_owned();
    let run = |line: &str, status| {
        let line = format!("{line} rediss://:secret@127.0.0.1:{port} --cacert ca.crt");
        checked(&command(&cluster, &line).current_dir(&dir).output().unwrap(), status).1
    };
    for certificate in ["other", "service", "wildcard"] {
        present(&mut redis, certificate);
        for verb in ["export", "import", "import --follow"] {
            let said = run(verb, 3);
            assert!(said.contains("not valid for name \"127.0.0.1\"") && said.contains("--sni"), "{said}");
        }
    }
    run("export --sni a.b.example.org", 3);
    let calls: String = redis::cmd("INFO").arg("commandstats").query(&mut redis.connection).unwrap();
    assert!(!calls.contains("cmdstat_auth") && !calls.contains("cmdstat_set"), "{calls}");

    run("export --sni redis.example.org", 0);
    present(&mut redis, "address");
    run("export", 0);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server and openssl"]
fn an_announced_node_must_have_its_own_name_or_the_given_host_name() {
    let cluster = cluster();
    let bus = ports::address();
    let (mut redis, port) =
        tls_redis(&["--cluster-enabled", "yes", "--cluster-port", bus.rsplit_once(':').unwrap().1]);
    let dir = redis.dir.path().to_owned();
    redis.run("CONFIG SET tls-cluster yes cluster-announce-ip 127.0.0.1; CLUSTER ADDSLOTSRANGE 0 16383");
    poll("the Redis Cluster", || redis::cmd("GET").arg("k").exec(&mut redis.connection).ok());
    let run = |host: &str, status| {
        let line = format!("import rediss://{host}:{port} --cacert ca.crt");
        checked(&command(&cluster, &line).current_dir(&dir).output().unwrap(), status).1
    };
    present(&mut redis, "service");
    run("localhost", 0);

    present(&mut redis, "address");
    redis.run("CONFIG SET cluster-announce-hostname localhost cluster-preferred-endpoint-type hostname");
    let said = run("127.0.0.1", 3);
    assert!(said.contains("not valid for name \"localhost\""), "{said}");
}
