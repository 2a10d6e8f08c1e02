//! Key file parsing and golden values of derived keys.

use proptest::prelude::*;

use super::*;

fn counted() -> [u8; KEY_BYTES] {
    core::array::from_fn(|index| index as u8)
}

fn cluster() -> KeyRing {
    KeyRing::from_file_text(&new_cluster_key(counted())).unwrap()
}

const DIGITS: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

#[test]
fn cluster_key_file_matches_golden_text_and_key_id_and_grants_all_rights() {
    let text = new_cluster_key(counted());
    assert_eq!(text, format!("haystack-cluster-key-1 {DIGITS}\n"));
    let ring = cluster();
    assert!(ring.is_cluster() && !ring.is_empty());
    assert_eq!(ring.client_role(), Role::Client(Rights::ALL));
    assert_eq!(ring.active(Role::Peer), Some(KeyId(0x2319_2ba6)));
    assert_eq!(ring.active(Role::Client(Rights::NONE)), None);
    assert_eq!(ring.find(KeyId::NONE).map(|key| key.id), None);
}

/// The expected values were computed by an independent program from the module's documentation.
#[test]
fn derived_keys_match_golden_bytes() {
    let ring = cluster();
    let ids = [0xd112_49d5, 0xd4d8_da49, 0xe5fa_c51f, 0x1267_bcda, 0x4ff5_5359, 0x023c_7fdc, 0xb0a4_70b6];
    for (bits, id) in (1..).zip(ids) {
        assert_eq!(ring.active(Role::Client(Rights::from_bits(bits))), Some(KeyId(id)));
    }
    let all = "haystack-client-key-1 rwa 2a355cbdba86a62824553157c7988828e1acd1946ad56df4ad7904b1fee95a3d\n";
    let read = "haystack-client-key-1 r 03897df037167b9f5c56df84a6d739d2ef4c030a0d17c487e6e9f22837c88b16\n";
    assert_eq!(ring.client_key(Rights::ALL).as_deref(), Some(all));
    assert_eq!(ring.client_key(Rights::from_bits(1)).as_deref(), Some(read));
    assert_eq!(ring.client_key(Rights::NONE), None);
    let token = ring.reset_token(NetworkId([0x11; 16]), ConnectionId(0x0102_0304_0506_0708)).unwrap();
    assert_eq!(u128::from_be_bytes(token.0), 0x48c4_a25f_ecd4_5eed_495c_36c7_28fd_b045);
}

#[test]
fn a_client_key_file_gives_its_rights_and_nothing_else() {
    for bits in 1..=7 {
        let rights = Rights::from_bits(bits);
        let role = Role::Client(rights);
        let ring = KeyRing::from_file_text(&cluster().client_key(rights).unwrap()).unwrap();
        assert!(!ring.is_cluster() && !ring.is_empty());
        assert_eq!(ring.client_role(), role);
        assert_eq!(ring.active(role), cluster().active(role));
        assert_eq!(ring.active(Role::Peer), None);
        assert_eq!(ring.client_key(rights), None, "only the cluster key makes client keys");
        assert_eq!(ring.keys.len(), 1);
    }
}

#[test]
fn empty_key_ring_has_no_key_id_client_keys_or_reset_tokens() {
    let ring = KeyRing::empty();
    assert!(ring.is_empty() && !ring.is_cluster());
    assert_eq!(ring.active(Role::Peer), Some(KeyId::NONE));
    assert_eq!(ring.client_key(Rights::ALL), None);
    assert_eq!(ring.reset_token(NetworkId::default(), ConnectionId(1)), None);
}

#[test]
fn key_file_allows_comments_blank_lines_and_uppercase_hex() {
    let digits = DIGITS.to_uppercase();
    let text = format!("# made by hand\r\n\r\n  haystack-cluster-key-1\t{digits} \r\n# end");
    assert_eq!(KeyRing::from_file_text(&text).unwrap().active(Role::Peer), cluster().active(Role::Peer));
}

#[test]
fn key_file_errors_give_line_and_remedy_but_no_key_material() {
    let cases = [
        (String::new(), KeyError::Empty, "haystackctl key new"),
        ("# nothing\n".into(), KeyError::Empty, "haystackctl key new"),
        (
            format!("{CLUSTER_WORD} {DIGITS}\n{CLUSTER_WORD} {DIGITS}\n"),
            KeyError::Several(2),
            "two different",
        ),
        (
            format!("{CLUSTER_WORD} {DIGITS}\n{CLIENT_WORD} r {DIGITS}\n"),
            KeyError::Several(2),
            "an extra key",
        ),
        (format!("\nhaystack-cluster-key-2 {DIGITS}"), KeyError::Kind(2), "upgrade this program"),
        (DIGITS.into(), KeyError::Kind(1), "copy the file again"),
        (CLUSTER_WORD.into(), KeyError::Words(1), "KEY"),
        (format!("{CLUSTER_WORD} {DIGITS} {DIGITS}"), KeyError::Words(1), "KEY"),
        (format!("{CLIENT_WORD} {DIGITS}"), KeyError::Words(1), "RIGHTS KEY"),
        (format!("{CLIENT_WORD} ar {DIGITS}"), KeyError::Rights(1), "in this order"),
        (format!("{CLIENT_WORD} rr {DIGITS}"), KeyError::Rights(1), "in this order"),
        (format!("{CLUSTER_WORD} {}", &DIGITS[1..]), KeyError::Digits(1), "copy the file again"),
        (format!("{CLUSTER_WORD} {DIGITS}0"), KeyError::Digits(1), "copy the file again"),
        (format!("{CLUSTER_WORD} {}", DIGITS.replace('f', "g")), KeyError::Digits(1), "copy the file again"),
        (
            format!("{CLUSTER_WORD} {}", DIGITS.replace("00", "+0")),
            KeyError::Digits(1),
            "copy the file again",
        ),
        (format!("{CLUSTER_WORD} {}", DIGITS.replace("00", "é")), KeyError::Digits(1), "copy the file again"),
    ];
    for (text, error, cure) in cases {
        assert_eq!(KeyRing::from_file_text(&text).err(), Some(error), "{text}");
        let message = error.to_string();
        assert!(message.contains(cure), "{message}");
        assert!(!message.contains(&DIGITS[8..16]), "{message}");
    }
}

#[test]
fn debug_output_redacts_secrets() {
    let ring = cluster();
    let shown = format!("{ring:?} {:?}", ring.reset_token(NetworkId::default(), ConnectionId(1)));
    assert!(shown.contains("(secret)") && shown.contains("ResetToken(..)"));
    let bytes = format!("{:?}", &counted()[4..8]);
    assert!(!shown.contains("04050607") && !shown.contains(&bytes), "{shown}");
}

#[test]
fn rights_round_trip_through_bits_and_letters() {
    for bits in 0..=7 {
        let rights = Rights::from_bits(bits);
        assert_eq!(rights.bits(), bits);
        assert_eq!(Rights::from_bits(bits | 0xf8), rights);
        let written = Rights::from_letters(&rights.to_string());
        assert_eq!(written, (bits != 0).then_some(rights));
        for other in 0..=7 {
            assert_eq!(rights.covers(Rights::from_bits(other)), bits | other == bits);
        }
    }
    assert_eq!(Rights::ALL.to_string(), "rwa");
}

#[test]
fn reset_tokens_are_equal_only_if_every_byte_is() {
    let token = ResetToken([7; 16]);
    assert_eq!(token, ResetToken([7; 16]));
    for at in 0..16 {
        let mut other = [7; 16];
        other[at] ^= 0x80;
        assert_ne!(token, ResetToken(other));
    }
}

#[test]
fn reset_tokens_differ_by_key_network_and_connection() {
    let client = KeyRing::from_file_text(&cluster().client_key(Rights::ALL).unwrap()).unwrap();
    let network = NetworkId([1; 16]);
    let id = ConnectionId(1);
    let token = cluster().reset_token(network, id);
    assert!(token.is_some() && token == cluster().reset_token(network, id));
    assert_ne!(token, client.reset_token(network, id));
    assert_ne!(token, cluster().reset_token(NetworkId([2; 16]), id));
    assert_ne!(token, cluster().reset_token(network, ConnectionId(2)));
}

proptest! {
    #![proptest_config(crate::seeded(2000))]

    #[test]
    fn key_file_parser_never_panics(
        words in "(haystack-cluster-key-1|haystack-client-key-1|#)? ?(rwa|rw|é)? ?[0-9a-fA-F]{62,66}\n?\\PC{0,20}",
        noise in "\\PC*",
    ) {
        for text in [words, noise] {
            if let Ok(ring) = KeyRing::from_file_text(&text) {
                prop_assert!(!ring.is_empty());
            }
        }
    }
}

#[test]
fn first_of_two_cluster_keys_is_primary_and_both_are_accepted() {
    let [old, new] = [[1; 32], [2; 32]].map(new_cluster_key);
    let ring = |text: &str| KeyRing::from_file_text(text).unwrap();
    let both = ring(&format!("{old}{new}"));
    assert_eq!(both.active(Role::Peer), ring(&old).active(Role::Peer));
    assert!(both.cluster_keys().eq(ring(&old).cluster_keys().chain(ring(&new).cluster_keys())));
    assert_eq!(both.client_key(Rights::ALL), ring(&old).client_key(Rights::ALL));
    let client = ring(&ring(&new).client_key(Rights::ALL).unwrap());
    assert!(both.find(client.active(Role::Client(Rights::ALL)).unwrap()).is_some());
    let third = new_cluster_key([3; 32]);
    assert_eq!(KeyRing::from_file_text(&format!("{old}{new}{third}")).unwrap_err(), KeyError::Several(3));
}
