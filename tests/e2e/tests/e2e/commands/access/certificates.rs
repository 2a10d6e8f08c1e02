//! A host whose certificate clients reject gets no clients, and the advice of `status` cures it.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, date_time_ymd};
use xxhash_rust::xxh3::xxh3_64;

use super::*;

const ALL_NAMES: &str = "127.0.0.1 redis.example";
const DAY: Duration = Duration::from_secs(86_400);
const UPDATE: [&str; 3] =
    ["`haystackctl bundle`", "`haystackctl install --replace cluster.bundle`", "reload it"];

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
}

impl Hosts {
    /// Gives the first host a certificate of the cluster's CA that lasts for `lifetime` from the day before yesterday.
    fn issue(&self, names: &str, lifetime: Duration) {
        let encoded: String = self.read("n1/ca.key").lines().filter(|line| !line.starts_with('-')).collect();
        let signer = KeyPair::try_from(STANDARD.decode(encoded).unwrap()).unwrap();
        let mut authority = CertificateParams::default();
        let name = format!("stormy-haystack CA {:016x}", xxh3_64(signer.public_key_raw()));
        authority.distinguished_name = DistinguishedName::new();
        authority.distinguished_name.push(DnType::CommonName, name);
        let created = fs::metadata(self.path("n1/ca.key")).unwrap().modified().unwrap();
        let mut params = CertificateParams::new(Vec::from_iter(names.split(' ').map(str::to_owned))).unwrap();
        params.not_before = date_time_ymd(1970, 1, 1) + created.duration_since(UNIX_EPOCH).unwrap() - 2 * DAY;
        params.not_after = params.not_before + lifetime;
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &Issuer::new(authority, signer)).unwrap();
        self.write(
            "n1/redis.pem",
            &(pem("CERTIFICATE", certificate.der()) + &pem("PRIVATE KEY", key.serialized_der())),
        );
        self.reload("n1");
    }

    /// Takes a step of the rotation on the second host.
    fn rotate(&self, step: &str) {
        self.local(&format!("haystackctl authority {step} --dir n2"));
        self.reload("n2");
    }

    /// Follows the advice of [`UPDATE`].
    fn update(&self, name: &str) {
        self.local("haystackctl bundle --dir n2");
        self.local(&format!("haystackctl install --replace n2/cluster.bundle --dir {name}"));
        self.reload(name);
    }

    /// Checks that clients reject a host for this reason, and that none is sent there.
    #[track_caller]
    fn check_shunned(&self, name: &str, reason: &str) {
        self.until_offered(name, false);
        poll(reason, || {
            self.ping(name, &self.password).err().filter(|error| error.to_string().contains(reason))
        });
        self.until_primary(name, |primary| primary != name);
    }

    fn check_cured(&self, name: &str) {
        self.until_cured();
        self.until_offered(name, true);
        self.until_usable(name);
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_preferred_host_that_missed_a_rotation_gets_no_clients_until_it_is_updated() {
    let mut hosts = Hosts::start();
    hosts.ctl("config set preferred_zones n1");
    hosts.cluster.stop("n1");
    for step in ["add", "use", "retire"] {
        hosts.rotate(step);
        hosts.update("n3");
    }
    hosts.cluster.start("n1");
    hosts.until_advised("n1", "a CA that was retired", &UPDATE);
    hosts.check_shunned("n1", "UnknownIssuer");
    poll("the probe of a rolling update", || {
        (metrics::get(&hosts.ports("n1").metrics, "/servingz?any-certificate").0 == 200).then_some(())
    });
    hosts.update("n1");
    hosts.check_cured("n1");
    hosts.until_primary("n2", |primary| primary == "n1");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_host_that_missed_only_the_retirement_is_reported_and_cannot_spread_the_old_ca() {
    let hosts = Hosts::start();
    for step in ["add", "use"] {
        hosts.rotate(step);
        hosts.update("n1");
        hosts.update("n3");
    }
    hosts.rotate("retire");
    hosts.update("n3");
    // The next rotation begins. Its new CA is no retired one.
    hosts.rotate("add");
    hosts.until_advised("n1", "take its ca.crt trust the old CA", &UPDATE);
    let old = hosts.read("n1/ca.crt").replace(&hosts.read("n3/ca.crt"), "");
    assert!(old.contains("BEGIN") && !hosts.read("n2/ca.crt").contains(&old));
    hosts.until_offered("n1", true);
    hosts.until_usable("n1");

    hosts.local("haystackctl bundle --dir n1");
    let spread =
        hosts.command("n2/cluster.key", "install --replace n1/cluster.bundle --dir n3").output().unwrap();
    assert!(
        !spread.status.success() && text(&spread.stderr).contains("older than this host's"),
        "{spread:?}"
    );
    assert!(!hosts.read("n3/ca.crt").contains(&old));

    hosts.update("n1");
    hosts.check_cured("n1");
    assert!(!hosts.read("n1/ca.crt").contains(&old));
}

#[test]
fn the_current_ca_wins_against_a_majority() {
    let hosts = Hosts::start();
    hosts.rotate("add");
    hosts.rotate("use");
    hosts.until_advised("n1", "unfinished rotation", &UPDATE);
    hosts.until_offered("n1", true);
    hosts.until_usable("n1");
    hosts.rotate("retire");
    for name in ["n1", "n3"] {
        hosts.until_advised(name, "a CA that was retired", &UPDATE);
        hosts.check_shunned(name, "UnknownIssuer");
    }
    hosts.until_primary("n1", |primary| primary == "n2");
    assert_eq!(hosts.finding("n2", "certificate"), None);
    hosts.update("n1");
    hosts.update("n3");
    hosts.check_cured("n3");
}

#[test]
#[ignore = "tests/run e2e"]
fn an_expiring_or_expired_certificate_is_renewed_as_advised() {
    let hosts = Hosts::start();
    let renew = || {
        hosts.local("haystackctl certificate --dir n1");
        hosts.reload("n1");
        hosts.check_cured("n1");
    };
    let advice = ["`haystackctl certificate`", "reload it"];
    // About 12.9 of 60.9 hours are left.
    hosts.issue(ALL_NAMES, 2 * DAY + Duration::from_mins(12 * 60 + 55));
    hosts.until_advised("n1", "expires in 12", &advice);
    hosts.cluster.until_logged("n1", "renew it");
    hosts.until_offered("n1", true);
    hosts.until_usable("n1");
    renew();

    hosts.ctl("config set preferred_zones n1");
    hosts.until_primary("n2", |primary| primary == "n1");
    hosts.issue(ALL_NAMES, DAY);
    hosts.until_advised("n1", "has expired", &advice);
    hosts.check_shunned("n1", "expired");
    renew();
}

#[test]
#[ignore = "tests/run e2e"]
fn a_certificate_that_differs_from_the_peers_is_replaced_as_advised() {
    let hosts = Hosts::start();
    hosts.issue("redis.example", 100 * DAY);
    hosts.until_advised("n1", "lacks the address", &["`haystackctl certificate`"]);
    hosts.check_shunned("n1", "not valid for name");
    hosts.local("haystackctl certificate --dir n1");
    hosts.reload("n1");
    hosts.check_cured("n1");

    // The names of hosts differ, so those that two certificates share are for any host.
    for name in ["n2", "n3"] {
        hosts.local(&format!(
            "haystackctl certificate --tls-name {name}.example --tls-name new.example --dir {name}"
        ));
        hosts.reload(name);
    }
    hosts.until_advised("n1", "lacks a name", &["redis.names", "`haystackctl certificate --tls-name NAME`"]);
    hosts.until_offered("n1", false);
    assert!(
        hosts.read("n2/redis.names").contains("new.example")
            && !hosts.read("n1/redis.names").contains("new.")
    );
    hosts.local("haystackctl certificate --tls-name new.example --tls-name n1.example --dir n1");
    hosts.reload("n1");
    hosts.check_cured("n1");

    let names = ["127.0.0.1", "redis.example", "new.example"].map(str::to_owned);
    let key = KeyPair::generate().unwrap();
    let own = CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
    hosts.write("own.pem", &(pem("CERTIFICATE", own.der()) + &pem("PRIVATE KEY", key.serialized_der())));
    hosts.local("haystackctl certificate --tls-cert own.pem --dir n1");
    hosts.reload("n1");
    hosts.until_advised("n1", "another authority", &[&["delete its redis.pem"], &UPDATE[..]].concat());
    hosts.check_shunned("n1", "UnknownIssuer");
    fs::remove_file(hosts.path("n1/redis.pem")).unwrap();
    hosts.update("n1");
    hosts.check_cured("n1");
}
