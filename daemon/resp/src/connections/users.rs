//! The users of the Redis port, their file (docs/reference/redis.md#users), and what each may do.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use haystack_wire::keys::Rights;
use ring::digest::{SHA256, digest};

use crate::commands::access::check_key;
use crate::commands::context::Context;
use crate::protocol::reply::Reply;
use crate::protocol::words;

const HASH_TAG: &str = "sha256:";
const NAME_BYTES_MAX: usize = 64;

/// A line of the users file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name for `AUTH`.
    pub name: String,
    /// The token's hash in lowercase hexadecimal. Tokens are random, so a fast hash is enough.
    token_hash: String,
    /// The user's access rights.
    pub rights: Rights,
    /// The key prefixes that the user may access. They do not overlap, and the empty prefix matches all keys.
    pub prefixes: Vec<Bytes>,
}

/// The contents of a users file.
#[derive(Clone, Debug, Default)]
pub struct Users(BTreeMap<String, (usize, Arc<User>)>);

fn hash(token: &[u8]) -> String {
    words::hex(digest(&SHA256, token).as_ref())
}

/// Reads a list such as `read,write`.
///
/// # Errors
/// If the list contains an unknown right.
pub fn parse_rights(text: &str) -> Result<Rights, String> {
    let mut rights = Rights { read: false, write: false, admin: false };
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

impl User {
    /// A user with this token. Without prefixes, it may access all keys.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn new(name: &str, token: &[u8], rights: Rights, prefixes: Vec<Bytes>) -> Result<Self, String> {
        Self::with_hash(name, hash(token), rights, prefixes)
    }

    fn with_hash(
        name: &str,
        token_hash: String,
        rights: Rights,
        mut prefixes: Vec<Bytes>,
    ) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
            return Err(format!(
                "invalid user name {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits and -_.@"
            ));
        }
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        if prefixes.is_empty() {
            prefixes.push(Bytes::new());
        }
        Ok(Self { name: name.to_owned(), token_hash, rights, prefixes })
    }

    /// The user of all connections on a port without a users file.
    pub(crate) fn unrestricted() -> Self {
        Self {
            name: "default".to_owned(),
            token_hash: String::new(),
            rights: Rights::ALL,
            prefixes: vec![Bytes::new()],
        }
    }

    fn parse(line: &str) -> Result<Self, String> {
        let words = words::split(line.as_bytes()).ok_or("a quote is not closed")?;
        let [name, token, rights, prefixes @ ..] = &words[..] else {
            return Err(format!(
                "expected NAME {HASH_TAG}HASH RIGHTS [PREFIX...]; `haystackd user add` writes such a line"
            ));
        };
        let [name, token, rights] = [name, token, rights].map(|word| String::from_utf8_lossy(word));
        let is_hash = |hash: &&str| hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        // The word may be a token in clear text, so the message does not repeat it.
        let hash = token.strip_prefix(HASH_TAG).filter(is_hash).ok_or_else(|| {
            format!("the second word must be {HASH_TAG} and 64 hexadecimal digits; `haystackd user add` makes a token")
        })?;
        // Read as prefixes, the words of a comment would grant access to other keys.
        if line.split_whitespace().any(|word| word.starts_with('#')) {
            return Err(
                "a comment needs a line of its own, and a prefix that begins with # needs quotes".to_owned()
            );
        }
        if prefixes.iter().any(Vec::is_empty) {
            return Err("a prefix is empty: omit all prefixes to allow all keys".to_owned());
        }
        if line.split_whitespace().skip(3).any(|word| word.ends_with('*')) {
            return Err("a prefix is not a pattern: omit the *, or quote the prefix".to_owned());
        }
        if line.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}']) {
            return Err("the line has a typographic quote: use \"".to_owned());
        }
        let prefixes = prefixes.iter().cloned().map(Bytes::from).collect();
        Self::with_hash(&name, hash.to_ascii_lowercase(), parse_rights(&rights)?, prefixes)
    }

    /// The rights and prefixes, as in the file.
    pub fn grants(&self) -> String {
        let Rights { read, write, admin } = self.rights;
        let rights = [("read", read), ("write", write), ("admin", admin)];
        let rights: Vec<&str> = rights.into_iter().filter_map(|(name, has)| has.then_some(name)).collect();
        let prefixes = self.prefixes.iter().filter(|prefix| !prefix.is_empty());
        // Within quotes, a `#` may follow a space, and a `*` may precede one.
        prefixes.fold(rights.join(","), |line, prefix| {
            format!("{line} {}", words::quote(prefix).replace('#', "\\x23").replace("* ", "\\x2a "))
        })
    }

    pub(crate) fn check_right(&self, has_right: bool, command: &str) -> Result<(), Reply> {
        let refusal =
            || format!("NOPERM User {} has no permissions to run the '{command}' command", self.name);
        if has_right { Ok(()) } else { Err(Reply::error(refusal())) }
    }

    /// Whether the user may read all keys, and so may learn how many there are and how they are used.
    pub(crate) fn reads_all(&self) -> bool {
        self.rights.read && self.prefixes == [Bytes::new()]
    }

    pub(crate) fn check_key(&self, context: Context, name: &[u8]) -> Result<(), Reply> {
        check_key(&self.name, &self.prefixes, context, name)
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {HASH_TAG}{} {}", self.name, self.token_hash, self.grants())
    }
}

impl Users {
    /// Reads the text of a users file.
    ///
    /// # Errors
    /// The first invalid line, counted from 1, and what is wrong with it.
    pub fn parse(text: &str) -> Result<Self, (usize, String)> {
        let mut users = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim_ascii)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line.chars().any(|c| c != '\t' && c != ' ' && (c.is_control() || c.is_whitespace())) {
                return Err((
                    number,
                    "the line has a control character or an unusual space; retype it".to_owned(),
                ));
            }
            let user = User::parse(line).map_err(|problem| (number, problem))?;
            if let Some((first, user)) = users.insert(user.name.clone(), (number, Arc::new(user))) {
                return Err((number, format!("user {} is already defined in line {first}", user.name)));
            }
        }
        Ok(Self(users))
    }

    /// The number of users.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The users by name, each with its line number.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &User)> {
        self.0.values().map(|(line, user)| (*line, &**user))
    }

    /// Finds the user with this name and token. Only hashes are compared, so timing leaks nothing about the token.
    pub(crate) fn authenticate(&self, name: &[u8], token: &[u8]) -> Option<Arc<User>> {
        self.find(str::from_utf8(name).ok()?, &hash(token))
    }

    /// The current rights of a user who has authenticated earlier, unless its token is revoked.
    pub(crate) fn renew(&self, user: &User) -> Option<Arc<User>> {
        self.find(&user.name, &user.token_hash)
    }

    fn find(&self, name: &str, token_hash: &str) -> Option<Arc<User>> {
        self.0.get(name).map(|(_, user)| user).filter(|user| user.token_hash == token_hash).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_line_round_trips_and_only_its_token_authenticates() {
        let prefixes = ["a/b", "a/", "x* #\"\u{e9}\n"].map(Bytes::from).to_vec();
        let user = User::new("web", b"secret", parse_rights("write,read").unwrap(), prefixes).unwrap();
        let users = Users::parse(&format!("# comment\r\n\r\n  {user} \r\n")).unwrap();
        assert_eq!(users.iter().collect::<Vec<_>>(), [(3, &user)]);
        assert_eq!(user.prefixes.len(), 2);
        assert!(users.authenticate(b"web", b"secret").is_some());
        assert!(
            users.authenticate(b"web", b"other").is_none()
                && users.authenticate(b"default", b"secret").is_none()
        );
        assert!(
            user.check_key(Context::default(), b"a/c").is_ok()
                && user.check_key(Context::default(), b"a").is_err()
        );
    }

    #[test]
    fn invalid_users_line_is_reported_and_never_widens_access() {
        let hash = format!("{HASH_TAG}{}", hash(b"t"));
        for (line, problem) in [
            ("web".to_owned(), "expected NAME"),
            ("web hunter2 read".to_owned(), "second word"),
            (format!("web {hash} read, write"), "unknown right"),
            (format!("web {hash} read a/ # all of them"), "comment"),
            (format!("web {hash} read \"a"), "quote"),
            (format!("web {hash} read a/\rapp {hash} read"), "control character"),
            (format!("web {hash} read a/ \"\""), "empty"),
            (format!("web {hash} read a/*"), "not a pattern"),
            (format!("web {hash} read \u{201c}a b\u{201d}"), "typographic"),
            (format!("w:b {hash} read"), "invalid user name"),
            (format!("first {hash} read"), "already defined in line 1"),
        ] {
            let (number, text) = Users::parse(&format!("first {hash} read\n{line}")).unwrap_err();
            assert!(number == 2 && text.contains(problem) && !text.contains("hunter2"), "{line}: {text}");
        }
    }
}
