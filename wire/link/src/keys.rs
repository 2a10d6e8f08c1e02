//! Key files, the key ring, roles and key derivation. docs/reference/protocol.md#keys specifies the files, and the
//! derivations that a client needs.
//!
//! The cluster key is 32 random bytes. The seven client keys, one per set of rights, are derived from it, so every
//! daemon knows them, but a client cannot derive a key with other rights. Every derivation has a distinct label.
//! HKDF-Extract is skipped because the key is already uniformly random.
//!
//! A user's key is derived from the cluster key and a [`UserKey`]. Its file and its handshake look like those of a client
//! key with the rights `rw`. A daemon recognizes it by its ID, and applies the user's grant instead.
//!
//! Daemons drop any RETRY, WELCOME or GOSSIP from clients.
//!
//! These derivations from the cluster key are not needed to speak the protocol:
//!
//! | Derived | Info | Bytes |
//! |---|---|---|
//! | user's key | `"haystack 1 user\0"`, 8 random bytes of the user's record | 32 |
//! | next cluster key of a rotation | `"haystack 1 next key\0"`, 32 random bytes | 32 |
//! | reset token of a connection id | `"haystack 1 reset\0"`, network id, connection id | 16 |

use core::fmt;
use std::sync::Arc;

use haystack_base::ids::{ConnectionId, NetworkId};
use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Prk};
use thiserror::Error;

const CLUSTER_WORD: &str = "haystack-cluster-key-1";
const CLIENT_WORD: &str = "haystack-client-key-1";

/// Bytes of a key.
pub const KEY_BYTES: usize = 32;

/// HKDF labels end with a zero byte, so that none is a prefix of another.
const LABEL_CLIENT: &[u8] = b"haystack 1 client\0";
const LABEL_ID: &[u8] = b"haystack 1 key id\0";
const LABEL_NEXT: &[u8] = b"haystack 1 next key\0";
const LABEL_RESET: &[u8] = b"haystack 1 reset\0";
const LABEL_USER: &[u8] = b"haystack 1 user\0";

/// The rights that the holder of a user's key claims.
pub(crate) const USER_CLAIM: Rights = Rights { read: true, write: true, admin: false };

/// A client's permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rights {
    /// Read keys. Bit 1.
    pub read: bool,
    /// Write keys. Bit 2.
    pub write: bool,
    /// Administer the cluster. Bit 4.
    pub admin: bool,
}

impl Rights {
    /// No right at all.
    pub const NONE: Self = Self { read: false, write: false, admin: false };

    /// Every right.
    pub const ALL: Self = Self { read: true, write: true, admin: true };

    /// The rights as bits 1, 2 and 4.
    pub const fn bits(self) -> u8 {
        self.read as u8 | (self.write as u8) << 1 | (self.admin as u8) << 2
    }

    /// The rights whose bits are set in the lowest three bits.
    pub const fn from_bits(bits: u8) -> Self {
        Self { read: bits & 1 != 0, write: bits & 2 != 0, admin: bits & 4 != 0 }
    }

    /// Whether these rights include every right in `needed`.
    pub const fn covers(self, needed: Self) -> bool {
        needed.bits() & !self.bits() == 0
    }

    /// Parses a list such as `read,write`.
    ///
    /// # Errors
    /// If the list contains an unknown right.
    pub fn from_words(text: &str) -> Result<Self, String> {
        let mut rights = Self::NONE;
        for right in text.split(',') {
            match right.to_ascii_lowercase().as_str() {
                "read" => rights.read = true,
                "write" => rights.write = true,
                "admin" => rights.admin = true,
                _ => {
                    return Err(format!(
                        "unknown right {right:?}: list read, write or admin, with commas and no spaces"
                    ));
                }
            }
        }
        Ok(rights)
    }

    /// The rights as [`Self::from_words`] reads them.
    pub fn to_words(self) -> String {
        let words = [("read", self.read), ("write", self.write), ("admin", self.admin)];
        words.into_iter().filter_map(|(word, has)| has.then_some(word)).collect::<Vec<_>>().join(",")
    }

    /// Parses rights in key file notation: one or more of `r`, `w`, `a`, in this order.
    pub fn from_letters(letters: &str) -> Option<Self> {
        (1..=7).map(Self::from_bits).find(|rights| rights.to_string() == letters)
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letters = [(self.read, "r"), (self.write, "w"), (self.admin, "a")];
        letters.iter().filter(|(has, _)| *has).try_for_each(|(_, letter)| f.write_str(letter))
    }
}

/// Whether a process is a peer or a client. Fixed for the lifetime of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Role {
    /// A daemon of the cluster.
    Peer,
    /// A client, with its rights.
    Client(Rights),
    /// A client with a user's key, as a daemon sees it.
    User(UserKey),
}

impl Role {
    /// The role that such a process names in its datagrams.
    pub(crate) const fn claimed(self) -> Self {
        if let Self::User(_) = self { Self::Client(USER_CLAIM) } else { self }
    }
}

/// The random number from which a user's key is derived. It is no secret. The key works while the user's record has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct UserKey(pub [u8; 8]);

impl UserKey {
    /// The key with these random bytes.
    pub const fn new(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }
}

/// Identifies a key without revealing it: four bytes derived from the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u32);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl KeyId {
    /// No key: the datagram is not sealed.
    pub const NONE: Self = Self(0);
}

/// Why a key file is invalid. Messages include the remedy and never key material.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum KeyError {
    /// There is no key.
    #[error("the key file contains no key: create one with `haystackctl key new`")]
    Empty,
    /// There is an extra key. Only two different cluster keys may appear together.
    #[error(
        "line {0} of the key file has an extra key: the file must contain one key, or two different cluster keys \
         during rotation"
    )]
    Several(usize),
    /// The line is neither kind of key.
    #[error(
        "line {0} of the key file starts with neither `haystack-cluster-key-1` nor `haystack-client-key-1`: copy \
         the file again, create a key with `haystackctl key new`, or upgrade this program if a newer version \
         created the key"
    )]
    Kind(usize),
    /// The line has too few or too many words.
    #[error(
        "line {0} of the key file has the wrong number of fields: expected `haystack-cluster-key-1 KEY` or \
         `haystack-client-key-1 RIGHTS KEY`; copy the file again"
    )]
    Words(usize),
    /// The client's rights are invalid.
    #[error(
        "line {0} of the key file: rights must be a combination of `r`, `w`, `a` in this order, such as `rw`; copy \
         the file again"
    )]
    Rights(usize),
    /// The key is not 64 hexadecimal digits.
    #[error(
        "line {0} of the key file: the key is not 64 hexadecimal digits, so it was truncated or modified; copy the \
         file again"
    )]
    Digits(usize),
}

/// 32 secret bytes, redacted in `Debug` output.
#[derive(Clone)]
pub(crate) struct Secret([u8; KEY_BYTES]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl Secret {
    fn from_hex(digits: &str) -> Option<Self> {
        let mut bytes = [0; KEY_BYTES];
        let digits = digits.as_bytes();
        if digits.len() != 2 * KEY_BYTES {
            return None;
        }
        for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
            let high = char::from(pair[0]).to_digit(16)?;
            let low = char::from(pair[1]).to_digit(16)?;
            *byte = (high << 4 | low) as u8;
        }
        Some(Self(bytes))
    }

    fn to_hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// HKDF-Expand with `info` as the concatenated context, which starts with a label.
    pub(crate) fn derive<const N: usize>(&self, info: &[&[u8]]) -> [u8; N] {
        let mut out = [0; N];
        Prk::new_less_safe(HKDF_SHA256, &self.0)
            .expand(info, Length(N))
            .and_then(|okm| okm.fill(&mut out))
            .expect("HKDF gives up to 255 * 32 bytes, and the length is the buffer's");
        out
    }

    /// An AES-256-GCM key derived with `info`.
    pub(crate) fn derive_aead(&self, info: &[&[u8]]) -> LessSafeKey {
        let key = self.derive::<KEY_BYTES>(info);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("AES-256 takes 32 bytes"))
    }

    fn id(&self) -> KeyId {
        match u32::from_be_bytes(self.derive(&[LABEL_ID])) {
            // Zero means that there is no key.
            0 => KeyId(1),
            id => KeyId(id),
        }
    }
}

/// One key of the ring.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    pub(crate) id: KeyId,
    /// The role that this key authenticates. Daemons reply to a client with the client's key.
    pub(crate) role: Role,
    pub(crate) secret: Secret,
}

impl Key {
    fn new(role: Role, secret: Secret) -> Self {
        Self { id: secret.id(), role, secret }
    }
}

/// The keys a process holds: none, a cluster key with the seven client keys derived from it, or one client key.
///
/// The first key for a role is primary and initiates traffic. All keys are accepted. Rotation adds more keys.
#[derive(Clone, Debug, Default)]
pub struct KeyRing {
    keys: Vec<Key>,
    /// The users' keys that a daemon accepts, in the order of their IDs.
    users: Arc<[Key]>,
}

impl KeyRing {
    /// No keys: nothing is sealed.
    pub fn empty() -> Self {
        Self::default()
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// If the text is neither one key nor two different cluster keys; the error says what to do.
    pub fn from_file_text(text: &str) -> Result<Self, KeyError> {
        let mut ring = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (role, secret) = parse_line(line, number)?;
            let all_rights = (1..=7).map(Rights::from_bits).filter(|_| role == Role::Peer);
            let clients: Vec<Key> = all_rights.map(|rights| client_of(&secret, rights)).collect();
            let key = Key::new(role, secret);
            let changes =
                ring.cluster_keys().count() == 1 && role == Role::Peer && ring.find(key.id).is_none();
            if !ring.is_empty() && !changes {
                return Err(KeyError::Several(number));
            }
            ring.keys.push(key);
            ring.keys.extend(clients);
        }
        if ring.is_empty() { Err(KeyError::Empty) } else { Ok(ring) }
    }

    /// The accepted cluster keys, primary first.
    pub fn cluster_keys(&self) -> impl Iterator<Item = KeyId> {
        self.keys.iter().filter(|key| key.role == Role::Peer).map(|key| key.id)
    }

    /// The line of each cluster key in a key file, primary first.
    pub fn cluster_lines(&self) -> impl Iterator<Item = String> {
        self.keys.iter().filter(|key| key.role == Role::Peer).map(|key| new_cluster_key(key.secret.0))
    }

    /// The line of the cluster key that follows the primary one in a rotation, or `None` without a cluster key. It is
    /// derived, so that no key has to cross a client's link. `seed` must come from the system's CSPRNG.
    pub fn next_cluster_key(&self, seed: &[u8; KEY_BYTES]) -> Option<String> {
        let primary = self.keys.first().filter(|key| key.role == Role::Peer)?;
        Some(new_cluster_key(primary.secret.derive(&[LABEL_NEXT, seed])))
    }

    /// Whether there is no key, and nothing is sealed.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether the ring holds the cluster key, which a daemon needs.
    pub fn is_cluster(&self) -> bool {
        self.keys.first().is_some_and(|key| key.role == Role::Peer)
    }

    /// The role of a client that uses this ring. It has its client key's rights, or all rights with a cluster key or no
    /// key.
    pub fn client_role(&self) -> Role {
        match self.keys.first() {
            Some(Key { role: Role::Client(rights), .. }) => Role::Client(*rights),
            _ => Role::Client(Rights::ALL),
        }
    }

    /// The text of a client key file with `rights`. `None` if the ring has no cluster key or `rights` is empty.
    pub fn client_key(&self, rights: Rights) -> Option<String> {
        let key =
            self.keys.iter().find(|key| key.role == Role::Client(rights)).filter(|_| self.is_cluster())?;
        Some(format!("{CLIENT_WORD} {rights} {}\n", key.secret.to_hex()))
    }

    /// The text of a user's key file. `None` if the ring has no cluster key.
    pub fn user_key(&self, user: UserKey) -> Option<String> {
        let primary = self.keys.first().filter(|key| key.role == Role::Peer)?;
        Some(format!("{CLIENT_WORD} {USER_CLAIM} {}\n", user_of(&primary.secret, user).secret.to_hex()))
    }

    /// This ring, which also accepts the keys of exactly these users under each of its cluster keys.
    #[must_use]
    pub fn with_users(&self, users: impl Iterator<Item = UserKey>) -> Self {
        let cluster = || self.keys.iter().filter(|key| key.role == Role::Peer);
        let mut derived =
            Vec::from_iter(users.flat_map(|it| cluster().map(move |key| user_of(&key.secret, it))));
        derived.sort_by_key(|key| key.id);
        Self { keys: self.keys.clone(), users: derived.into() }
    }

    /// The primary key for `role`: [`KeyId::NONE`] if the ring is empty, `None` if it has no such key.
    pub fn active(&self, role: Role) -> Option<KeyId> {
        if self.is_empty() {
            return Some(KeyId::NONE);
        }
        self.keys.iter().find(|key| key.role == role).map(|key| key.id)
    }

    pub(crate) fn find(&self, id: KeyId) -> Option<&Key> {
        // A user's key that happens to have the ID of another key must not displace that of the cluster.
        let of_user = || self.users.binary_search_by_key(&id, |key| key.id).ok().map(|at| &self.users[at]);
        self.keys.iter().find(|key| key.id == id).or_else(of_user)
    }

    /// The token that authenticates a RESET for `id`, or `None` without keys. It is sent in the sealed handshake. It is
    /// derived from the key, so a restarted process can still compute it.
    ///
    /// Any process with this ring reveals the token in reply to a datagram for `id`. That is acceptable only because
    /// IDs are random and single-use, and a RESET is a mere hint.
    pub fn reset_token(&self, network: NetworkId, id: ConnectionId) -> Option<ResetToken> {
        let key = self.keys.first()?;
        Some(ResetToken(key.secret.derive(&[LABEL_RESET, &network.0, &id.0.to_be_bytes()])))
    }
}

/// Authenticates a RESET. Compared in constant time and redacted in `Debug` output.
#[derive(Clone, Copy)]
pub struct ResetToken(pub(crate) [u8; 16]);

impl PartialEq for ResetToken {
    fn eq(&self, other: &Self) -> bool {
        let differences = self.0.iter().zip(&other.0).fold(0, |sum, (a, b)| sum | (a ^ b));
        core::hint::black_box(differences) == 0
    }
}

impl Eq for ResetToken {}

impl fmt::Debug for ResetToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetToken(..)")
    }
}

fn client_of(cluster: &Secret, rights: Rights) -> Key {
    Key::new(Role::Client(rights), Secret(cluster.derive(&[LABEL_CLIENT, &[rights.bits()]])))
}

fn user_of(cluster: &Secret, user: UserKey) -> Key {
    Key::new(Role::User(user), Secret(cluster.derive(&[LABEL_USER, &user.0])))
}

fn parse_line(line: &str, number: usize) -> Result<(Role, Secret), KeyError> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (role, digits) = match words[..] {
        [CLUSTER_WORD, digits] => (Role::Peer, digits),
        [CLIENT_WORD, letters, digits] => {
            (Role::Client(Rights::from_letters(letters).ok_or(KeyError::Rights(number))?), digits)
        }
        [CLUSTER_WORD | CLIENT_WORD, ..] => return Err(KeyError::Words(number)),
        _ => return Err(KeyError::Kind(number)),
    };
    Ok((role, Secret::from_hex(digits).ok_or(KeyError::Digits(number))?))
}

/// The text of a cluster key file. `random` must come from the system's CSPRNG.
pub fn new_cluster_key(random: [u8; KEY_BYTES]) -> String {
    format!("{CLUSTER_WORD} {}\n", Secret(random).to_hex())
}

#[cfg(test)]
mod tests;
