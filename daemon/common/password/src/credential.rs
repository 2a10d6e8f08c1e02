//! The hash of a token or password, and its text in a users file.

use std::fmt;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use subtle::ConstantTimeEq as _;

/// OWASP's figure for PBKDF2-HMAC-SHA256.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("it is not zero");
/// What a file may ask for. The minimum is that of RFC 8018, and the maximum bounds the time of one login.
const ITERATIONS_RANGE: RangeInclusive<u32> = 1000..=5_000_000;
const SALT_BYTES: usize = 16;
/// The start of the salt of a host's password. `User::has_host_password` in `haystack-wire` recognizes it too.
const HOST_MARK: &[u8] = b"host";

/// The second word of a line in a users file: `sha256:HASH` or `pbkdf2-sha256:ITERATIONS:SALT:HASH`.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    stretch: Option<Stretch>,
    hash: [u8; SHA256_OUTPUT_LEN],
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Stretch {
    iterations: NonZeroU32,
    salt: [u8; SALT_BYTES],
}

impl Credential {
    /// A fast hash, for a secret that cannot be guessed or whose hash is never stored.
    pub fn of_token(token: &[u8]) -> Self {
        Self::derive(None, token)
    }

    /// A slow hash, for a chosen password. `salt` must be random.
    pub fn of_password(password: &[u8], salt: [u8; SALT_BYTES]) -> Self {
        Self::derive(Some(Stretch { iterations: ITERATIONS, salt }), password)
    }

    /// A slow hash of the password in a host's variable or password file, unless that holds such a hash already.
    pub fn of_host_password(password: &[u8], random: [u8; SALT_BYTES]) -> Self {
        let mut salt = random;
        salt[..HOST_MARK.len()].copy_from_slice(HOST_MARK);
        Self::parse_salted(password).unwrap_or_else(|| Self::of_password(password, salt))
    }

    /// The slow hash that `text` spells, if any.
    pub fn parse_salted(text: &[u8]) -> Option<Self> {
        str::from_utf8(text).ok()?.parse().ok().filter(Self::is_slow)
    }

    /// Whether [`of_host_password`](Self::of_host_password) has made it.
    pub fn is_of_host(&self) -> bool {
        self.stretch.is_some_and(|it| it.salt.starts_with(HOST_MARK))
    }

    fn derive(stretch: Option<Stretch>, secret: &[u8]) -> Self {
        let mut hash = [0; SHA256_OUTPUT_LEN];
        match stretch {
            Some(it) => pbkdf2::derive(PBKDF2_HMAC_SHA256, it.iterations, &it.salt, secret, &mut hash),
            None => hash.copy_from_slice(digest(&SHA256, secret).as_ref()),
        }
        Self { stretch, hash }
    }

    /// Whether [`verify`](Self::verify) takes too long for a thread that serves other clients.
    pub const fn is_slow(&self) -> bool {
        self.stretch.is_some()
    }

    /// Whether this is the hash of `secret`. The time does not depend on how much of the hash matches.
    pub fn verify(&self, secret: &[u8]) -> bool {
        let matches = bool::from(Self::derive(self.stretch, secret).hash.ct_eq(&self.hash));
        // HMAC pads its key with zeros, so a password with more of them has the same hash.
        matches && !(self.is_slow() && secret.ends_with(&[0]))
    }

    /// A credential that takes as long to verify as this one, and that no known secret matches.
    pub fn decoy(&self) -> Self {
        Self { stretch: self.stretch, hash: self.hash.map(|byte| !byte) }
    }
}

fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits: Vec<u32> = text.chars().map(|digit| digit.to_digit(16)).collect::<Option<_>>()?;
    (digits.len() == 2 * N)
        .then(|| std::array::from_fn(|at| (digits[2 * at] << 4 | digits[2 * at + 1]) as u8))
}

impl FromStr for Credential {
    type Err = String;

    /// The word may be a secret in clear text, so the error does not repeat it.
    fn from_str(word: &str) -> Result<Self, String> {
        let (stretch, hash) = match word.split(':').collect::<Vec<_>>()[..] {
            ["sha256", hash] => (None, hash),
            ["pbkdf2-sha256", iterations, salt, hash] => {
                let (min, max) = ITERATIONS_RANGE.into_inner();
                let iterations = (iterations.parse().ok())
                    .filter(|count: &NonZeroU32| ITERATIONS_RANGE.contains(&count.get()))
                    .ok_or_else(|| format!("ITERATIONS must be from {min} to {max}"))?;
                let salt = parse_hex(salt).ok_or("SALT must be 32 hexadecimal digits")?;
                (Some(Stretch { iterations, salt }), hash)
            }
            _ => return Err("expected sha256:HASH or pbkdf2-sha256:ITERATIONS:SALT:HASH".to_owned()),
        };
        Ok(Self { stretch, hash: parse_hex(hash).ok_or("HASH must be 64 hexadecimal digits")? })
    }
}

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        match &self.stretch {
            Some(it) => write!(f, "pbkdf2-sha256:{}:{}:{}", it.iterations, hex(&it.salt), hex(&self.hash)),
            None => write!(f, "sha256:{}", hex(&self.hash)),
        }
    }
}

/// Omits the hash, against which a reader of the log could try passwords.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("is_slow", &self.is_slow()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes of `test`, from Python's hashlib. Such lines are in users' files, so they must never change.
    const TOKEN: &str = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
    const PASSWORD: &str = "pbkdf2-sha256:600000:30313233343536373839616263646566:\
                            0c9b1ca98adc8e9fef6343128483e853f3a20e7108dedf40b3843d7089795969";

    #[test]
    fn hashes_match_another_implementation_and_round_trip() {
        let made = [Credential::of_token(b"test"), Credential::of_password(b"test", *b"0123456789abcdef")];
        for (credential, text) in made.into_iter().zip([TOKEN, PASSWORD]) {
            assert_eq!(credential.to_string(), text);
            assert_eq!(text.parse(), Ok(credential));
        }
        assert_eq!(TOKEN.replace('f', "F").parse::<Credential>(), TOKEN.parse());
    }

    #[test]
    fn only_the_secret_itself_verifies() {
        let stretch = Stretch { iterations: NonZeroU32::MIN, salt: [1; SALT_BYTES] };
        for credential in [None, Some(stretch)].map(|stretch| Credential::derive(stretch, b"test")) {
            assert!(credential.verify(b"test") && !credential.decoy().verify(b"test"));
            for wrong in ["", "tes", "Test", "test\0", &credential.to_string()] {
                assert!(!credential.verify(wrong.as_bytes()), "{wrong:?}");
            }
        }
    }

    #[test]
    fn invalid_word_is_explained_but_not_repeated() {
        for (word, problem) in [
            ("hunter2".to_owned(), "expected sha256:"),
            ("sha256:hunter2".to_owned(), "HASH must"),
            (format!("{TOKEN}0"), "HASH must"),
            (TOKEN.replace("9f", "\u{e9}"), "HASH must"),
            (PASSWORD.replace(":30", ":"), "SALT must"),
            (PASSWORD.replace("600000", "999"), "from 1000 to 5000000"),
            (PASSWORD.replace("600000", "5000001"), "from 1000 to 5000000"),
        ] {
            let error = word.parse::<Credential>().unwrap_err();
            assert!(error.contains(problem) && !error.contains("hunter2"), "{word}: {error}");
        }
    }
}
