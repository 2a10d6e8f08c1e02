//! The address that a daemon publishes.

use super::*;

fn load(text: &str) -> Result<Resolved, Failure> {
    load_text(&format!("listen = '[::]'\ninsecure_listen_without_key = 'yes-i-know'\n{text}"))
}

#[test]
fn advertised_name_resolves_to_loopback_only_if_the_seed_is_loopback() {
    for (name, seed, expected) in [
        ("self", "n3", "10.0.0.2:7400"),
        ("self", "127.0.0.1:7401", "127.0.1.1:7400"),
        ("both", "n3", "192.168.0.2:7400"),
        // An address that this host does not own is still advertised, since the host may be behind NAT.
        ("n1", "n3", "10.0.0.1:7400"),
    ] {
        let mut resolved = load(&format!("advertise = '{name}'\nseeds = ['{seed}']")).unwrap();
        assert_eq!(resolved.node.advertise.to_string(), expected);
        assert_eq!(resolved.names.look_up_on(&host()).advertise, Some(resolved.node.advertise));
    }
}

#[test]
fn joining_a_remote_seed_while_advertising_a_loopback_ip_is_a_config_error() {
    let text = "advertise = '127.0.0.1'\nseeds = ['n3']";
    let failure = load(text).unwrap_err();
    assert!(failure.code() == 78 && failure.to_string().contains("on another host"), "{failure}");
    assert!(
        load("founders = ['127.0.0.1']\nseeds = ['n3']").unwrap_err().to_string().contains("leave it empty")
    );
    load(&text.replace("n3", "n2:7401")).expect("the seed is on this host");
    load(&format!("{text}\nstate_dir = '/member'")).expect("a member keeps its vote");
}

#[test]
fn initial_member_without_advertise_follows_its_dns_record() {
    let mut names = load("founders = ['n2', 'n3']").unwrap().names;
    let moved = Host { owns: |ip| ip == IpAddr::from([10, 0, 0, 12]), ..host() };
    assert_eq!(names.look_up_on(&moved).advertise, None, "DNS is late");
    let lookup = |name: &str, port| Ok(vec![([10, 0, 0, if name == "n2" { 12 } else { 3 }], port).into()]);
    assert_eq!(names.look_up_on(&Host { lookup, ..moved }).advertise, "10.0.0.12:7400".parse().ok());
}

#[test]
fn only_a_sole_initial_member_with_a_host_name_allows_for_late_dns() {
    let delay = |founders| load(&format!("founders = {founders}")).unwrap().node.bootstrap_delay.as_millis();
    assert_eq!(["['n2']", "['10.0.0.2']", "['n2', 'n3']"].map(delay), [8000, 2500, 2500]);
}

#[test]
fn node_outside_the_founders_advertises_the_address_from_which_it_reaches_them() {
    for peers in
        ["founders = ['n1', 'n3']", "founders = ['gone', 'n3']", "founders = ['10.0.0.3']", "seeds = ['n3']"]
    {
        let mut resolved = load(peers).unwrap();
        assert_eq!(resolved.node.advertise.to_string(), "10.0.0.2:7400");
        assert!(!resolved.node.is_founder() && resolved.names.may_change());
        let moved = Host { source_for: |_| Some([10, 0, 0, 12].into()), ..host() };
        assert_eq!(resolved.names.look_up_on(&moved).advertise, "10.0.0.12:7400".parse().ok());
    }
}

#[test]
fn initial_member_whose_address_comes_up_late_moves_to_it_and_stays() {
    let mut names = load("founders = ['10.0.0.1', '10.0.0.3']").unwrap().names;
    let complete = Host { owns: |ip| ip == IpAddr::from([10, 0, 0, 1]), ..host() };
    assert_eq!(names.look_up_on(&complete).advertise, "10.0.0.1:7400".parse().ok());
    assert_eq!(names.look_up_on(&host()).advertise, None);
}

#[test]
fn a_member_finds_its_address_even_if_no_configured_name_resolves() {
    let member = Host { members: |_| Some(vec![SocketAddr::from(([10, 0, 0, 5], 7400))]), ..host() };
    for key in ["founders", "seeds"] {
        let text = format!("listen = '[::]'\ninsecure_listen_without_key = 'yes-i-know'\n{key} = ['gone']");
        let on = |host: &Host| {
            let (settings, places) = parse(Path::new("h.toml"), &text).map_err(Failure::Config)?;
            resolve_on(host, settings, places)
        };
        assert_eq!(on(&member).unwrap().node.advertise.to_string(), "10.0.0.2:7400");
        assert!(on(&host()).is_err());
    }
}
