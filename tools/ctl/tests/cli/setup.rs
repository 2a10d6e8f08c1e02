//! Sets up hosts from a bundle, with a directory for each host.

mod mandates;
mod modes;
mod rotation;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde_json::Value;
use tempfile::TempDir;
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};

struct Hosts(TempDir);

impl Hosts {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// The exit status, standard output and standard error.
    fn run(&self, args: &str) -> (i32, String, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_haystackctl"));
        let output =
            command.args(args.split(' ')).current_dir(&self.0).stdin(Stdio::null()).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code().unwrap(), out, error)
    }

    fn succeeds(&self, args: &str) -> Value {
        let (status, out, error) = self.run(&format!("{args} --json"));
        assert_eq!(status, 0, "{args}: {error}");
        serde_json::from_str(&out).unwrap()
    }

    /// Checks that a command fails for this reason, and leaves the host `dir` as it was.
    fn refuses(&self, dir: &str, args: &str, why: &str) {
        let before = self.files(dir);
        let (status, _, error) = self.run(&format!("{args} --dir {dir}"));
        assert!(status == 2 && error.contains(why), "{args}: {error}");
        assert_eq!(self.files(dir), before, "{args}");
    }

    fn files(&self, dir: &str) -> BTreeMap<String, String> {
        let entries = fs::read_dir(self.0.path().join(dir)).into_iter().flatten().flatten();
        entries
            .filter(|it| !it.path().is_dir())
            .map(|it| (it.file_name().into_string().unwrap(), fs::read_to_string(it.path()).unwrap()))
            .collect()
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap()
    }

    /// The zone and the metrics address in a config.
    fn site(&self, path: &str) -> [String; 2] {
        let config: toml::Table = self.read(path).parse().unwrap();
        ["zone", "metrics"].map(|key| config.get(key).map_or("", |it| it.as_str().unwrap()).to_owned())
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.0.path().join(path), text).unwrap();
    }

    /// Whether a client that trusts the first host's CA accepts the certificate of the host `dir` under this name.
    fn accepts(&self, dir: &str, name: &str) -> bool {
        self.trusts(&self.read("a/ca.crt"), dir, name)
    }

    /// The same for a client that trusts the CAs in a PEM text.
    fn trusts(&self, trusted: &str, dir: &str, name: &str) -> bool {
        let own = CertificateDer::from_pem_slice(self.read(&format!("{dir}/redis.pem")).as_bytes()).unwrap();
        let trusted = Vec::from_iter(CertificateDer::pem_slice_iter(trusted.as_bytes()).map(Result::unwrap));
        let roots = Vec::from_iter(trusted.iter().map(|ca| anchor_from_trusted_cert(ca).unwrap()));
        let own = EndEntityCert::try_from(&own).unwrap();
        let now = UnixTime::now();
        let usage = KeyUsage::server_auth();
        own.verify_for_usage(ALL_VERIFICATION_ALGS, &roots, &[], now, usage, None, None).is_ok()
            && own.verify_is_valid_for_subject_name(&ServerName::try_from(name).unwrap()).is_ok()
    }

    /// Writes a self-signed `FILE.crt` and `FILE.key`.
    fn own_certificate(&self, file: &str, name: &str, last_year: i32) {
        use base64::Engine as _;
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        params.not_after = date_time_ymd(last_year, 1, 1);
        let certificate = params.self_signed(&key).unwrap();
        for (end, label, der) in
            [("crt", "CERTIFICATE", &**certificate.der()), ("key", "PRIVATE KEY", key.serialized_der())]
        {
            let body = base64::engine::general_purpose::STANDARD.encode(der);
            self.write(
                &format!("{file}.{end}"),
                &format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n"),
            );
        }
    }
}

/// A script for an earlier release may add any key that the `init` of that release did not write.
#[test]
fn a_script_may_add_each_key_that_init_has_not_always_written() {
    // These are as old as their flag of `init`, or as the key itself. Never extend this list: add a preset instead.
    const ALWAYS_WRITTEN: &str = "advertise durable founders instance key_file listen metrics resp resp_sentinel \
        resp_sentinel_names resp_tls_cert resp_tls_key resp_users state_dir";
    for (flags, name) in [("", "haystackd.toml"), (" --instances 2", "instance-1.toml")] {
        let hosts = Hosts::new();
        hosts.succeeds(&format!("init --redis 127.0.0.1 --dir a{flags}"));
        let generated = hosts.read(&format!("a/{name}"));
        let mut added: toml::Table = generated.parse().unwrap();
        added.retain(|key, _| !ALWAYS_WRITTEN.split(' ').any(|old| old == key));
        assert!(added.contains_key("memory_ceiling"));
        let lines: Vec<String> = added.keys().map(|key| format!("{key} = 2\n")).collect();
        hosts.write(&format!("a/{name}"), &(generated + &lines.concat()));
        hosts.succeeds("certificate --dir a");
        hosts.succeeds("bundle --dir a");
        hosts.succeeds("install a/cluster.bundle --dir b");
        let installed: toml::Table = hosts.read(&format!("b/{name}")).parse().unwrap();
        assert!(added.keys().all(|key| installed[key].as_integer() == Some(2)), "{installed:?}");
    }
}

#[test]
fn every_initial_member_gets_the_replication_factor_and_the_number_of_partitions() {
    let hosts = Hosts::new();
    hosts.succeeds("init a b c d e --replicas 5 --partitions 12 --dir plain");
    hosts.succeeds("init --redis 127.0.0.1 --instances 5 --replicas 5 --partitions 12 --dir a");
    hosts.succeeds("install a/cluster.bundle --dir b");
    for path in ["plain/haystackd.toml", "a/instance-1.toml", "b/instance-5.toml"] {
        let config: toml::Table = hosts.read(path).parse().unwrap();
        assert_eq!(
            ["replicas", "partitions"].map(|key| config[key].as_integer()),
            [Some(5), Some(12)],
            "{path}"
        );
    }
    let (status, _, said) = hosts.run("init a b c --replicas 1 --dir thin");
    assert!(status == 0 && said.contains("the loss of one node loses data"), "{said}");

    hosts.refuses("c", "init a b c --replicas 5", "5 replicas need 5 nodes, but the cluster starts with 3");
    hosts.refuses("c", "init a b c --replicas 0", "from 1 to 9");
    for count in ["0", "1025", "auto"] {
        hosts.refuses("c", &format!("init a b c --partitions {count}"), "from 1 to 1024");
    }
    for flag in ["--replicas", "--partitions"] {
        hosts.refuses("c", &format!("init --join localhost {flag} 1"), "cannot be used with");
    }
}

#[test]
fn each_host_gets_the_shared_files_and_a_certificate_of_its_own() {
    let hosts = Hosts::new();
    let said = hosts.succeeds("init --redis ::1 --in-memory --instances 2 --dir a");
    let token = said["url"].as_str().unwrap().strip_prefix("rediss://default:").unwrap();
    let token = token.strip_suffix("@[::1]:6379").unwrap();
    assert_eq!((&said["sentinels"][0], &said["ca_cert"]), (&"[::1]:26379".into(), &"a/ca.crt".into()));
    hosts.succeeds("install a/cluster.bundle --announce n4.example --dir b");
    let first = hosts.files("a");
    let second = hosts.files("b");
    for (name, text) in &first {
        let mode = fs::metadata(hosts.0.path().join("a").join(name)).unwrap().permissions().mode() & 0o777;
        let expected = match name.as_str() {
            "admin.key" | "backup.conf" | "ca.key" | "cluster.bundle" => 0o600,
            "cluster.key" | "redis.pem" | "users" => 0o640,
            _ => 0o644,
        };
        assert!(mode == expected && !text.contains(token), "{name}: {mode:o}");
    }
    for name in ["cluster.key", "admin.key", "users", "ca.crt"] {
        assert_eq!(first[name], second[name]);
    }
    let key = PrivateKeyDer::from_pem_slice(second["redis.pem"].as_bytes()).unwrap();
    assert_eq!(KeyPair::try_from(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    let config: toml::Table = second["instance-2.toml"].parse().unwrap();
    assert_eq!([&config["resp"], &config["resp_announce"]], [&"[::1]:6380".into(), &"n4.example".into()]);
    assert_eq!(config["durable"], false.into());
    assert!(
        hosts.accepts("a", "::1") && hosts.accepts("b", "n4.example") && !hosts.accepts("a", "n4.example")
    );
}

#[test]
fn the_master_names_of_init_reach_every_daemon() {
    let hosts = Hosts::new();
    let init = "init --redis 127.0.0.1 --master-name";
    let said = hosts.succeeds(&format!("{init} jobs --master-name a\"b --instances 2 --dir a"));
    assert_eq!(said["master_name"], "jobs");
    hosts.succeeds("install a/cluster.bundle --dir b");
    let config: toml::Table = hosts.read("b/instance-2.toml").parse().unwrap();
    assert_eq!(config["resp_sentinel_names"], vec!["jobs", "a\"b"].into());
    hosts.refuses("c", &format!("{init} a\tb"), "without spaces");
    hosts.refuses("c", &format!("{init} {}", "x".repeat(129)), "1 to 128 bytes");
    hosts.refuses("c", &format!("{init} jobs --from backup"), "--from");
    hosts.refuses("c", "init 127.0.0.1 --master-name jobs", "add --redis");
}

#[test]
fn a_node_on_loopback_opens_its_redis_ports_only_if_it_has_another_name() {
    let hosts = Hosts::new();
    for (dir, arguments, ip) in [
        ("a", "127.0.0.1", "127.0.0.1"),
        ("b", "localhost", "127.0.0.1"),
        ("c", "127.0.0.1 --announce n1.example", "[::]"),
        ("d", "127.0.0.1 --tls-name redis.example", "[::]"),
    ] {
        let (_, said, _) = hosts.run(&format!("init --redis {arguments} --dir {dir}"));
        let config: toml::Table = hosts.read(&format!("{dir}/haystackd.toml")).parse().unwrap();
        assert_eq!(config["resp"].as_str(), Some(&*format!("{ip}:6379")));
        assert_eq!(config["resp_sentinel"].as_str(), Some(&*format!("{ip}:26379")));
        assert_eq!(said.contains("all addresses"), ip == "[::]", "{said}");
    }
}

#[test]
fn a_member_behind_nat_advertises_its_announced_address() {
    let hosts = Hosts::new();
    hosts.succeeds(
        "init --redis 198.51.100.1 198.51.100.2 198.51.100.3 --instances 2 --announce 198.51.100.1 --dir a",
    );
    hosts.succeeds("install a/cluster.bundle --announce 198.51.100.2 --dir b");
    for (path, address) in
        [("a/instance-1.toml", "198.51.100.1:7400"), ("b/instance-2.toml", "198.51.100.2:7401")]
    {
        assert_eq!(hosts.read(path).parse::<toml::Table>().unwrap()["advertise"].as_str(), Some(address));
    }
    let (_, _, said) = hosts.run("install a/cluster.bundle --announce 198.51.100.4 --dir c");
    assert!(said.contains("will join the cluster through 198.51.100.1, ") && !said.contains("NAT"), "{said}");
    assert!(!hosts.read("c/instance-1.toml").contains("advertise ="));
}

#[test]
fn install_completes_its_own_cluster_and_changes_no_existing_file() {
    let hosts = Hosts::new();
    hosts.succeeds("init --redis 127.0.0.1 --dir a");
    hosts.succeeds("install a/cluster.bundle --dir b");
    hosts.write("b/users", "# All revoked.\n");
    let before = hosts.files("b");
    assert_eq!(hosts.succeeds("install a/cluster.bundle --dir b")["written"].as_array().unwrap().len(), 0);
    fs::remove_file(hosts.0.path().join("b/haystackd.toml")).unwrap();
    assert!(hosts.run("install a/cluster.bundle --dir b").2.contains("kept b/users"));
    assert_eq!(hosts.files("b"), before);

    hosts.succeeds("init --redis 127.0.0.1 --dir other");
    hosts.refuses("b", "install other/cluster.bundle", "cluster.key already exists");
    hosts.refuses("b", "init --redis 127.0.0.1", "haystackd.toml already exists");
    hosts.write("b/instance-1.toml", "");
    hosts.refuses("b", "install a/cluster.bundle", "instance-1.toml already exists");

    fs::create_dir(hosts.0.path().join("c")).unwrap();
    hosts.write("c/haystackd.next", "");
    hosts.refuses("c", "install a/cluster.bundle", "cannot write c/haystackd.next");
    let bundle = hosts.read("a/cluster.bundle");
    for (text, why) in [
        (&bundle[..bundle.len() - 3], "only part of one"),
        (&bundle.replace("7400", "7401").replace("6379", "6378"), "damaged or was edited"),
        (&bundle.replace("\"version\": 2", "\"version\": 3"), "upgrade this host's package"),
    ] {
        hosts.write("wrong", text);
        hosts.refuses("d", "install wrong", why);
    }
}

#[test]
fn init_names_the_next_steps_and_recommends_the_quickest_failover_first() {
    let hosts = Hosts::new();
    let init = |args: &str| hosts.run(&format!("init --redis --announce 198.51.100.1 198.51.100.1 {args}")).1;
    let said = init("198.51.100.2 198.51.100.3 --zone east --dir a");
    assert!(said.contains("install cluster.bundle --zone ZONE"), "{said}");
    assert!(said.find("one DNS name").unwrap() < said.find("Sentinel fails over").unwrap(), "{said}");
    let said = init("198.51.100.2 198.51.100.3 --tls-name redis.example --dir named");
    assert!(said.contains("the name in the URL") && !said.contains("--tls-name"), "{said}");
    let said = init("--dir single");
    assert!(said.contains("For applications") && !said.contains("fail"), "{said}");
}

#[test]
fn each_host_has_its_own_zone_and_inherits_a_metrics_address_that_suits_it() {
    let hosts = Hosts::new();
    hosts.succeeds("init --redis 127.0.0.1 --instances 2 --zone east --metrics 0.0.0.0:9000 --dir a");
    hosts.succeeds("install a/cluster.bundle --zone \"west\\ --dir b");
    hosts.succeeds("install a/cluster.bundle --zone north --metrics 192.0.2.3 --dir c");
    assert_eq!(hosts.site("a/instance-1.toml"), ["east", "0.0.0.0:9000"]);
    assert_eq!(hosts.site("b/instance-2.toml"), ["\"west\\", "0.0.0.0:9001"]);
    assert_eq!(hosts.site("c/instance-2.toml"), ["north", "192.0.2.3:9743"]);

    // No bundle has one host's address, whether `init` or `bundle` writes it.
    assert_eq!(hosts.run("bundle --dir c"), (0, "wrote cluster.bundle in c\n".to_owned(), String::new()));
    hosts.succeeds("init --redis 127.0.0.1 --metrics 192.0.2.1 --dir own");
    assert_eq!(hosts.site("own/haystackd.toml"), ["", "192.0.2.1:9742"]);
    for (from, name, has_zones) in [("c", "instance-1.toml", true), ("own", "haystackd.toml", false)] {
        let (_, _, said) = hosts.run(&format!("install {from}/cluster.bundle --dir after-{from}"));
        assert_eq!(said.contains("--zone"), has_zones, "{said}");
        assert_eq!(hosts.site(&format!("after-{from}/{name}")), ["", "127.0.0.1:9742"]);
    }
}

#[test]
fn a_repeated_install_changes_only_the_settings_that_it_is_given() {
    let hosts = Hosts::new();
    hosts.succeeds("init --redis 127.0.0.1 --zone east --dir a");
    hosts.succeeds("install a/cluster.bundle --zone west --dir b");
    let mut expected = hosts.files("b");
    for flags in ["", " --zone west"] {
        let (status, _, said) = hosts.run(&format!("install a/cluster.bundle --dir b{flags}"));
        assert_eq!((status, said.as_str(), &hosts.files("b")), (0, "", &expected));
    }
    let edited = hosts.read("b/haystackd.toml") + "resp_timeout = '2s'\n";
    hosts.write("b/haystackd.toml", &edited);
    let path = hosts.0.path().join("b/haystackd.toml");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    let (_, out, said) = hosts.run("install a/cluster.bundle --metrics [::] --dir b");
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    assert!(out.contains("wrote haystackd.toml") && said.contains("needs a restart"), "{out}{said}");
    hosts.succeeds("install a/cluster.bundle --zone north --dir b");
    let config = edited.replace("west", "north").replace("127.0.0.1:9742", "[::]:9742");
    expected.insert("haystackd.toml".to_owned(), config);
    assert_eq!(hosts.files("b"), expected);

    fs::rename(&path, hosts.0.path().join("managed.toml")).unwrap();
    std::os::unix::fs::symlink("../managed.toml", &path).unwrap();
    hosts.refuses("b", "install a/cluster.bundle --zone south", "symbolic link");
}

#[test]
fn a_zone_or_metrics_address_that_cannot_work_is_refused() {
    let hosts = Hosts::new();
    for (args, why) in [
        ("192.0.2.1 192.0.2.2 --zone east", "the same zone"),
        ("192.0.2.1 192.0.2.2 --metrics 192.0.2.1", "--metrics 0.0.0.0"),
        ("127.0.0.1 --metrics 9742", "expected an IP address"),
        ("127.0.0.1 --metrics 0.0.0.0:65535 --instances 2", "exceed 65535"),
        ("--redis 127.0.0.1 --metrics 0.0.0.0:6379", "`resp` already uses port 6379"),
        ("--redis 127.0.0.1 --metrics 0.0.0.0:26378 --instances 2", "`resp_sentinel` already uses"),
        ("127.0.0.1 --zone a,b,c", "this host alone"),
        ("127.0.0.1 --zone a\nb", "control characters"),
    ] {
        hosts.refuses("a", &format!("init {args}"), why);
    }
    hosts.succeeds("init 192.0.2.1 192.0.2.2 --metrics 0.0.0.0 --dir a");
    assert_eq!(hosts.site("a/haystackd.toml"), ["", "0.0.0.0:9742"]);
}

#[test]
fn a_new_bundle_has_the_current_files_without_the_settings_of_one_host() {
    let hosts = Hosts::new();
    hosts.succeeds("init --redis 127.0.0.1 --announce n1.example --dir a");
    let key = hosts.read("a/cluster.key") + &hosts.run("key new").1;
    hosts.write("a/cluster.key", &key);
    hosts.write("a/users", "# All revoked.\n");
    hosts.write("a/haystackd.toml", &(hosts.read("a/haystackd.toml") + "zone = 'east'\nresp_timeout = '2s'"));
    hosts.succeeds("certificate --tls-name redis.example --dir a");
    assert!(hosts.accepts("a", "redis.example") && hosts.accepts("a", "n1.example"));
    hosts.succeeds("bundle --dir a");
    hosts.succeeds("install a/cluster.bundle --dir b");
    assert_eq!([hosts.read("b/cluster.key"), hosts.read("b/users")], [&key, "# All revoked.\n"]);
    let config: toml::Table = hosts.read("b/haystackd.toml").parse().unwrap();
    assert_eq!(
        ["resp_timeout", "zone", "resp_announce"].map(|key| config.contains_key(key)),
        [true, false, false]
    );
    assert!(hosts.accepts("b", "redis.example") && !hosts.accepts("b", "n1.example"));

    hosts.succeeds("init 127.0.0.1 --dir plain");
    hosts.refuses("plain", "bundle", "init --join");
}

#[test]
fn a_supplied_certificate_is_checked_before_anything_is_written() {
    let hosts = Hosts::new();
    hosts.own_certificate("good", "localhost", 4000);
    hosts.own_certificate("old", "localhost", 2001);
    hosts.own_certificate("n4", "*.example.com", 4000);
    for (args, why) in [
        ("localhost --tls-cert good.crt --tls-key old.key", "does not belong"),
        ("localhost --tls-cert good.key --tls-key good.crt", "expected PEM certificates"),
        ("localhost --tls-cert good.crt", "--tls-key"),
        ("localhost --tls-cert old.crt --tls-key old.key", "expired"),
        ("127.0.0.1 --tls-cert good.crt --tls-key good.key", "lacks `127.0.0.1`"),
    ] {
        hosts.refuses("a", &format!("init --redis {args}"), why);
    }
    let said = hosts.succeeds("init --redis localhost --tls-cert good.crt --tls-key good.key --dir a");
    assert!(said["ca_cert"].is_null() && !hosts.files("a").contains_key("ca.key"));
    assert!(hosts.read("a/haystackd.toml").contains("resp_announce = \"localhost\""));
    hosts.refuses("a", "certificate", "--tls-cert");
    hosts.refuses("a", "certificate --tls-cert n4.crt --tls-key n4.key", "lacks `localhost`");

    let add = "install a/cluster.bundle --announce n4.example.com";
    hosts.refuses("b", add, "lacks `n4.example.com`");
    hosts.succeeds(&format!("{add} --tls-cert n4.crt --tls-key n4.key --dir b"));
}

#[test]
fn after_a_switch_to_a_supplied_certificate_new_hosts_get_that_one() {
    let hosts = Hosts::new();
    hosts.own_certificate("own", "127.0.0.1", 4000);
    hosts.succeeds("init --redis 127.0.0.1 --dir a");
    hosts.succeeds("certificate --tls-cert own.crt --tls-key own.key --dir a");
    hosts.refuses("a", "certificate", "a certificate of yours");
    hosts.succeeds("bundle --dir a");
    hosts.succeeds("install a/cluster.bundle --dir b");
    assert_eq!(hosts.read("b/redis.pem"), hosts.read("a/redis.pem"));
}

#[test]
fn a_chosen_password_is_neither_printed_nor_stored() {
    let hosts = Hosts::new();
    hosts.write("password", "correct-horse\n");
    hosts.refuses("a", "init 127.0.0.1 --password-file password", "add --redis");
    hosts.refuses("a", "init --join --redis localhost", "haystackctl install");
    hosts.refuses("a", "init --redis 127.0.0.1 --password-file -", "empty");
    let (status, out, error) = hosts.run("init --redis 127.0.0.1 --password-file password --dir a");
    assert!(status == 0 && out.contains("rediss://default:PASSWORD@127.0.0.1:6379"), "{out}{error}");
    assert!(!hosts.files("a").into_values().chain([out, error]).any(|text| text.contains("correct-horse")));
}

#[test]
fn setup_warns_of_a_disk_that_is_too_small_for_the_memory_limit() {
    for (flags, limit, warns) in
        [("", "1000000GiB", true), ("", "1MiB", false), (" --in-memory", "1000000GiB", false)]
    {
        let hosts = Hosts::new();
        hosts.succeeds(&format!("init --redis 127.0.0.1 --dir a{flags}"));
        let settings =
            format!("memory_limit = '{limit}'\nstate_dir = '{}/state'\n", hosts.0.path().display());
        hosts.write("a/haystackd.toml", &(hosts.read("a/haystackd.toml") + &settings));
        hosts.succeeds("bundle --dir a");
        let (status, _, said) = hosts.run("install a/cluster.bundle --dir b");
        assert_eq!((status, said.contains("of disk space, but needs")), (0, warns), "{said}");
    }
}
