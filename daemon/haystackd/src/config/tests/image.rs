//! The presets of the container image, as its Containerfile has them.

use super::*;

const CONTAINERFILE: &str = include_str!("../../../../../tools/image/Containerfile");

/// Loads a mounted config in a container with a password and these further variables.
fn load(variables: &[(&str, &str)], file: &str) -> Result<Resolved, Failure> {
    let image =
        CONTAINERFILE.split_whitespace().filter_map(|word| word.strip_prefix("HAYSTACK_")?.split_once('='));
    let all = image.chain([("RESP_PASSWORD", "hunter2")]).chain(variables.iter().copied());
    let environment =
        Environment::new(all.map(|(name, value)| (format!("HAYSTACK_{name}").into(), value.into())));
    Source { environment, ..Source::default() }
        .resolve_on(&host(), parse(Path::new("/etc/h.toml"), file).unwrap())
}

#[test]
fn presets_make_a_durable_single_node_with_a_redis_port() {
    for file in ["", "log_level = 'debug'"] {
        let resolved = load(&[], file).unwrap();
        assert_eq!(resolved.node.founder_names, ["127.0.0.1:7400"]);
        assert_eq!((resolved.durable, &*resolved.state_dir), (true, Path::new("/data")));
        assert_eq!(resolved.resp.unwrap().addr, "[::]:6379".parse().ok());
        assert_eq!(resolved.warnings, [""; 0]);
    }
}

#[test]
fn presets_yield_to_a_mounted_config() {
    let file = "founders = ['127.0.0.1', '127.0.0.2']\nresp = '127.0.0.1:6380'\nmetrics = '127.0.0.1'\nstate_dir = '/mine'";
    let resolved = load(&[], file).unwrap();
    assert_eq!(resolved.node.founder_names, ["127.0.0.1", "127.0.0.2"]);
    assert_eq!(resolved.resp.unwrap().addr, "127.0.0.1:6380".parse().ok());
    assert_eq!(resolved.metrics, "127.0.0.1:9742".parse().ok());
    assert_eq!(resolved.state_dir, Path::new("/mine"));
}

#[test]
fn node_with_seeds_founds_no_cluster() {
    for resolved in [load(&[], "seeds = ['127.0.0.2']"), load(&[("SEEDS", "127.0.0.2")], "")] {
        assert_eq!(resolved.unwrap().node.founder_names, [""; 0]);
    }
}

#[test]
fn image_waives_tls_for_no_address_of_a_mounted_config() {
    for port in ["resp = '[::]:6379'", "resp_cluster = '[::]:7379'"] {
        assert!(load(&[], port).unwrap_err().to_string().contains("without TLS"));
        assert!(load(&[], &format!("{port}\ninsecure_resp_without_tls = 'yes-i-know'")).is_ok());
    }
}

#[test]
fn variables_replace_or_disable_presets() {
    let (_dir, key) = key_file(&cluster_key(), 0o600);
    let resolved = load(&[("RESP", "[::]:6380"), ("METRICS", ""), ("KEY_FILE", &key)], "").unwrap();
    assert_eq!(resolved.resp.unwrap().addr, "[::]:6380".parse().ok());
    assert!(resolved.metrics.is_none() && resolved.node.keys.is_cluster());
    assert!(load(&[("INSECURE_RESP_WITHOUT_TLS", "")], "").unwrap_err().to_string().contains("without TLS"));
}

#[test]
fn mounted_config_does_not_abandon_the_node_in_the_volume() {
    let used = [("PRESET_STATE_DIR", "/member")];
    assert!(load(&used, "state_dir = '/mine'").unwrap_err().to_string().contains("/member has one"));
    assert!(load(&used, "state_dir = '/other/member'").is_ok());
}
