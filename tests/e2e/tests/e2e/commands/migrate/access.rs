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
    check(&format!("-h {host} -p {port} --tls --cacertdir trusted"), 0, "is not for");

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
