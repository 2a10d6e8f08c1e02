//! Users and settings of the Redis ports that differ between hosts.

use super::*;

#[test]
#[ignore = "tests/run e2e"]
fn other_and_ignored_users_are_reported_until_the_advice_is_followed() {
    let hosts = Hosts::start();
    let until_refused = |password: &str| {
        let is_refusal = |error: &redis::RedisError| error.kind() == redis::ErrorKind::AuthenticationFailed;
        poll("a refused login", || hosts.ping("n1", password).err().filter(is_refusal));
    };
    let edit_file = || {
        hosts.write("n1/users", "");
        let token = hosts.local("haystackd user add default --rights read,write,admin --file n1/users");
        hosts.reload("n1");
        token.trim().to_owned()
    };
    let copy_file = || {
        hosts.write("n1/users", &hosts.read("n2/users"));
        hosts.reload("n1");
    };
    edit_file();
    hosts.until_advised("n1", "has other Redis users", &["`haystackctl user`", "the same users file"]);
    until_refused(&hosts.password);
    hosts.until_offered("n1", false);
    // Another change of the shared configuration does not excuse the difference.
    hosts.ctl("cache add --db 9");
    for _ in 0..20 {
        hosts.ctl("cache list");
        assert_eq!(metrics::get(&hosts.ports("n1").metrics, "/servingz").0, 503);
    }
    copy_file();
    hosts.until_cured();
    hosts.until_offered("n1", true);
    hosts.until_usable("n1");

    hosts.ctl("user passwd default");
    let ignored = edit_file();
    hosts.until_advised("n1", "ignores what its files say about 1 user", &["`haystackctl user reset`"]);
    until_refused(&ignored);
    hosts.until_usable("n1");
    hosts.ctl("user reset default --yes");
    poll("the file's password", || hosts.ping("n1", &ignored).ok());

    // The files differ again, which the other half of the first advice cures.
    hosts.until_advised("n1", "has other Redis users", &[]);
    let token = hosts.ctl("user passwd default --revoke-old");
    poll("the end of the difference", || {
        hosts.finding("n1", "has other Redis users").is_none().then_some(())
    });
    for name in NAMES {
        poll("the new password", || hosts.ping(name, token.trim()).ok());
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn other_tls_and_sentinel_settings_are_reported_until_they_are_equal() {
    let mut hosts = Hosts::start();
    hosts.ctl("config set preferred_zones n1");
    let config = hosts.read("n1/haystackd.toml");
    let plain = config.replace("resp_tls_", "# resp_tls_").replace("\"mymaster\"", "\"other\"");
    hosts.write("n1/haystackd.toml", &plain);
    hosts.restart("n1");
    hosts.until_advised("n1", "whether the Redis port uses TLS", &["`resp_tls_cert`", "restart"]);
    hosts.until_advised("n1", "other Sentinel settings", &["`resp_sentinel_names`", "restart"]);
    let url = format!("redis://default:{}@{}", hosts.password, hosts.ports("n1").resp);
    poll("a login without TLS", || hosts.query::<()>(&url, "PING").ok());
    assert!(hosts.ping("n1", &hosts.password).is_err());
    let lists_master = |hosts: &Hosts| {
        let url = format!("redis://{}", hosts.ports("n1").sentinel);
        let masters: Vec<Vec<String>> = poll("the masters", || hosts.query(&url, "SENTINEL MASTERS").ok());
        masters.concat().contains(&"mymaster".to_owned())
    };
    assert!(!lists_master(&hosts));
    hosts.until_offered("n1", false);
    hosts.until_primary("n2", |primary| primary != "n1");
    poll("the probe of a rolling update", || {
        (metrics::get(&hosts.ports("n1").metrics, "/servingz?any-certificate").0 == 200).then_some(())
    });
    hosts.ctl("rolling-check --wait");

    hosts.write("n1/haystackd.toml", &config);
    hosts.restart("n1");
    hosts.until_cured();
    hosts.until_usable("n1");
    assert!(lists_master(&hosts));
    hosts.until_primary("n2", |primary| primary == "n1");
}
