use super::*;
use crate::keys::new_cluster_key;

fn user(name: &str, hashes: &[&str]) -> User {
    let hashes = hashes.iter().map(|hash| (*hash).to_owned()).collect();
    User { name: name.to_owned(), hashes, rights: Rights::ALL, ..User::default() }
}

fn text(keys: &[u8]) -> String {
    keys.iter().map(|key| new_cluster_key([*key; KEY_BYTES])).collect()
}

fn ring(keys: &[u8]) -> KeyRing {
    KeyRing::from_file_text(&text(keys)).unwrap()
}

fn example() -> SharedConfig {
    let entry =
        |user, replaced: Option<User>| UserEntry { user, replaces: replaced.map(|it| it.fingerprint()) };
    SharedConfig {
        version: 7,
        users: vec![
            entry(user("added", &["a"]), None),
            entry(user("changed", &["old", "new"]), Some(user("changed", &["old"]))),
            entry(user("removed", &[]), Some(user("removed", &["r"]))),
        ],
        ring: Some(Ring { text: text(&[2]), rotation: None, retired: ring(&[1]).cluster_keys().collect() }),
        memory_limit: Some(1 << 30),
        ..SharedConfig::default()
    }
}

#[test]
fn a_shared_user_replaces_or_removes_that_of_the_files() {
    let shared = example();
    let local = [user("changed", &["old"]), user("kept", &["k"]), user("removed", &["r"])];
    assert_eq!(shared.users_over(&local), [&shared.users[0].user, &shared.users[1].user, &local[1]]);
    assert!(!local.iter().any(|user| shared.ignores_user(user)));
    assert!(
        shared.ignores_user(&user("changed", &["edited"])) && shared.ignores_user(&user("added", &["b"]))
    );
    assert!(!shared.ignores_user(&user("added", &["a"])));
}

#[test]
fn a_key_file_applies_only_if_it_has_a_new_key_and_no_retired_one() {
    let shared = example();
    let cases: [(&[u8], &[u8], bool); 6] = [
        (&[1], &[2], false),
        (&[1, 2], &[2], false),
        (&[2], &[2], false),
        (&[2, 3], &[2, 3], false),
        (&[3], &[3], false),
        (&[1, 3], &[2], true),
    ];
    for (file, expected, is_ignored) in cases {
        assert!(shared.keys_over(&ring(file)).cluster_keys().eq(ring(expected).cluster_keys()), "{file:?}");
        assert_eq!(shared.ignores_keys(&ring(file)), is_ignored, "{file:?}");
    }
    assert!(shared.keys_over(&KeyRing::empty()).is_empty());
}

#[test]
fn a_key_file_with_only_the_new_key_completes_a_rotation_on_its_host() {
    for (keys, is_promoted) in [([1, 2], false), ([2, 1], true)] {
        let rotation = Some(Rotation { seed: [0; KEY_BYTES], is_promoted });
        let shared = SharedConfig {
            ring: Some(Ring { text: text(&keys), rotation, retired: Vec::new() }),
            ..example()
        };
        assert!(shared.keys_over(&ring(&[2])).cluster_keys().eq(ring(&[2]).cluster_keys()));
        assert!(shared.keys_over(&ring(&[1])).cluster_keys().eq(ring(&keys).cluster_keys()));
    }
}

#[test]
fn any_damage_to_the_file_is_detected() {
    let file = example().to_file();
    assert_eq!(SharedConfig::from_file(&file), Ok(example()));
    for at in 0..file.len() {
        let mut damaged = file.clone();
        damaged[at] ^= 1;
        assert!(SharedConfig::from_file(&damaged).is_err() && SharedConfig::from_file(&file[..at]).is_err());
    }
}

#[test]
fn debug_output_has_no_secret() {
    let shown = format!("{:?}", example());
    assert!(!shown.contains("0202") && !shown.contains("old"), "{shown}");
}
