//! The users of the Redis port, their file (docs/reference/redis.md#users), and what each may do.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::access::check_key;
use haystack_commands::context::Context;
use haystack_commands::protocol::{self, Reply};
use haystack_password::Credential;
use haystack_wire::grant::{Databases, Grant};
use haystack_wire::message::shared;

/// A line of the users file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name for `AUTH`.
    pub name: String,
    /// The hash of the user's token or password.
    pub credential: Credential,
    /// What the user may do.
    pub grant: Grant,
}

impl Deref for User {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.grant
    }
}

/// The users of a port.
#[derive(Clone, Debug, Default)]
pub struct Users {
    /// Each user with its line number.
    by_name: BTreeMap<String, (usize, Arc<User>)>,
    /// The users that have a second password, with that password.
    changing: BTreeMap<String, Arc<User>>,
    decoy: Option<Credential>,
    /// The fast hash of the host's password, if a salted one has just taken its place.
    superseded: Option<Credential>,
}

impl User {
    /// A user.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn new(name: &str, credential: Credential, grant: Grant) -> Result<Self, String> {
        shared::User::check_name(name)?;
        Ok(Self { name: name.to_owned(), credential, grant })
    }

    /// The user of all connections on a port without a users file.
    pub(crate) fn unrestricted() -> Self {
        Self {
            name: shared::User::DEFAULT_NAME.to_owned(),
            credential: Credential::of_token(b"").decoy(),
            grant: Grant::unrestricted(),
        }
    }

    fn parse(line: &str) -> Result<Self, String> {
        let (databases, rest) = split_off_databases(line);
        let words = protocol::split(rest.as_bytes()).ok_or("a quote is not closed")?;
        let [name, hash, rights, prefixes @ ..] = &words[..] else {
            return Err(
                "expected NAME HASH RIGHTS [PREFIX...]; `haystackd user add` writes such a line".to_owned()
            );
        };
        let [name, hash, rights] = [name, hash, rights].map(|word| String::from_utf8_lossy(word));
        let credential = hash.parse().map_err(|problem| {
            format!("the second word is not a hash: {problem}; `haystackd user add` makes one")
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
        let rights = databases.iter().fold(rights.into_owned(), |list, number| format!("{list},db={number}"));
        Self::new(&name, credential, Grant::from_words(&rights, prefixes)?)
    }

    /// The rights, databases and prefixes, as in the file.
    pub fn grants(&self) -> String {
        let prefixes = self.prefixes.iter().filter(|prefix| !prefix.is_empty());
        prefixes.fold(self.grant.to_words(), |line, prefix| {
            // Within quotes, a `#` may follow a space, and a `*` may precede one.
            let word = protocol::quote(prefix).replace('#', "\\x23").replace("* ", "\\x2a ");
            if listed_databases(&word).is_some() {
                format!("{line} \"{word}\"")
            } else {
                format!("{line} {word}")
            }
        })
    }

    pub(crate) fn check_right(&self, has_right: bool, command: &str) -> Result<(), Reply> {
        let refusal =
            || format!("NOPERM User {} has no permissions to run the '{command}' command", self.name);
        if has_right { Ok(()) } else { Err(Reply::error(refusal())) }
    }

    /// Whether the user may affect the users of all databases.
    pub(crate) fn is_cluster_admin(&self) -> bool {
        self.rights.admin && self.databases == Databases::ALL
    }

    pub(crate) fn check_cluster_admin(&self, command: &str) -> Result<(), Reply> {
        self.check_right(self.is_cluster_admin(), command)
    }

    /// Whether the user may read all keys, and so may learn how many there are and how they are used.
    pub(crate) fn reads_all(&self) -> bool {
        self.rights.read && !self.is_confined()
    }

    /// Whether the user may learn about other users, their connections and their commands.
    pub(crate) fn sees_other_users(&self) -> bool {
        self.rights.admin && self.reads_all()
    }

    pub(crate) fn check_key(&self, context: Context, name: &[u8]) -> Result<(), Reply> {
        check_key(&self.name, &self.grant, context, name)
    }
}

/// The list in a word such as `db=5` or `db=1,2`.
fn listed_databases(word: &str) -> Option<&str> {
    word.strip_prefix("db=")
        .filter(|list| list.starts_with(|c: char| c.is_ascii_digit()))
        .filter(|list| list.chars().all(|c| c.is_ascii_digit() || c == ','))
}

/// Returns the numbers in a line's unquoted words such as `db=5`, and the line without those words. `ACL LIST` and Valkey's
/// files name databases in this way. Read as a prefix, such a word would leave the user in all databases.
fn split_off_databases(line: &str) -> (Vec<&str>, String) {
    let mut numbers = Vec::new();
    let mut rest = String::new();
    for word in line.split_inclusive([' ', '\t']) {
        match listed_databases(word.trim_ascii_end()) {
            // The text before the word splits only if it has closed all its quotes.
            Some(list) if protocol::split(rest.as_bytes()).is_some() => numbers.extend(list.split(',')),
            _ => rest += word,
        }
    }
    (numbers, rest)
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.name, self.credential, self.grants())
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
        Ok(Self::of(users, BTreeMap::new()))
    }

    fn of(by_name: BTreeMap<String, (usize, Arc<User>)>, changing: BTreeMap<String, Arc<User>>) -> Self {
        let all = by_name.values().map(|(_, user)| user).chain(changing.values());
        let decoy = all.map(|user| &user.credential).find(|it| it.is_slow()).map(Credential::decoy);
        Self { by_name, changing, decoy, superseded: None }
    }

    /// The users that these records describe. A hash that cannot be read lets nobody in, and a suspended user is left out.
    pub fn from_records<'a>(records: impl IntoIterator<Item = &'a shared::User>) -> Self {
        let mut by_name = BTreeMap::new();
        let mut changing = BTreeMap::new();
        for record in records.into_iter().filter(|record| record.may_log_in()) {
            let mut users = record.hashes.iter().filter_map(|hash| {
                User::new(&record.name, hash.parse().ok()?, record.grant()).ok().map(Arc::new)
            });
            by_name.extend(users.next().map(|user| (record.name.clone(), (0, user))));
            changing.extend(users.next().map(|user| (record.name.clone(), user)));
        }
        Self::of(by_name, changing)
    }

    /// The users in the form of the shared configuration.
    pub fn to_records(&self) -> Vec<shared::User> {
        let record = |(_, user): (usize, &User)| shared::User {
            name: user.name.clone(),
            hashes: self.named(user.name.as_bytes()).map(|it| it.credential.to_string()).collect(),
            rights: user.rights,
            prefixes: user.prefixes.iter().filter(|prefix| !prefix.is_empty()).cloned().collect(),
            databases: user.databases,
            key: None,
            is_suspended: false,
        };
        self.iter().map(record).collect()
    }

    /// Adds the user `default` with all rights, at line 0. `password` may be a salted hash. Otherwise the user gets a fast
    /// one, which must never be stored.
    ///
    /// # Errors
    /// If the password is empty, or the file already has that user.
    pub fn with_default_password(mut self, password: &[u8]) -> Result<Self, String> {
        if password.is_empty() {
            return Err("the password is empty".to_owned());
        }
        let credential = Credential::parse_salted(password).unwrap_or_else(|| Credential::of_token(password));
        let user = User { credential, ..User::unrestricted() };
        match self.by_name.insert(shared::User::DEFAULT_NAME.to_owned(), (0, Arc::new(user))) {
            None => Ok(self),
            Some((line, _)) => Err(format!(
                "line {line} of the users file also defines the user `default`: remove that line, or unset this password"
            )),
        }
    }

    /// The user that [`with_default_password`](Self::with_default_password) has added to those of a file.
    pub fn host_user(&self) -> Option<&User> {
        self.iter().find(|(line, _)| *line == 0).map(|(_, user)| user)
    }

    /// Keeps the connections that have logged in with this hash of the host's password, if a salted one replaces it.
    #[must_use]
    pub fn superseding(self, superseded: Option<Credential>) -> Self {
        Self { superseded, ..self }
    }

    /// The number of users.
    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    /// The users by name, each with its line number.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &User)> {
        self.by_name.values().map(|(line, user)| (*line, &**user))
    }

    /// If any user has a slow hash, one that matches no password.
    pub(crate) const fn decoy(&self) -> Option<&Credential> {
        self.decoy.as_ref()
    }

    /// The current rights of a user who has authenticated earlier, unless its token or password has changed.
    pub(crate) fn renew(&self, user: &User) -> Option<Arc<User>> {
        let is_superseded = self.superseded.as_ref() == Some(&user.credential);
        let is_same = |new: &Credential| *new == user.credential || is_superseded && new.is_of_host();
        self.named(user.name.as_bytes()).find(|new| is_same(&new.credential)).cloned()
    }

    /// The user with this name, once for each of its passwords, the older first.
    pub(crate) fn named(&self, name: &[u8]) -> impl Iterator<Item = &Arc<User>> + use<'_> {
        let name = str::from_utf8(name).unwrap_or_default();
        self.by_name.get(name).map(|(_, user)| user).into_iter().chain(self.changing.get(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_line_round_trips() {
        let prefixes = ["a/b", "a/", "x* #\"\u{e9}\n"].map(Bytes::from).to_vec();
        let grant = Grant::from_words("write,db=0,read,db=7", prefixes).unwrap();
        let user = User::new("web", Credential::of_token(b"secret"), grant).unwrap();
        let users = Users::parse(&format!("# comment\r\n\r\n  {user} \r\n")).unwrap();
        assert_eq!(users.iter().collect::<Vec<_>>(), [(3, &user)]);
        assert_eq!(user.prefixes.len(), 2);
        assert!(
            user.check_key(Context::default(), b"a/c").is_ok()
                && user.check_key(Context::default(), b"a").is_err()
        );
    }

    #[test]
    fn an_unquoted_list_of_databases_is_no_prefix() {
        let hash = Credential::of_token(b"t");
        let parse = |grants: &str| User::parse(&format!("web {hash} {grants}")).unwrap();
        for (written, meant) in [
            ("read db=5", "read,db=5"),
            ("read,db=1 a/ db=2,3\tb/", "read,db=1,db=2,db=3 a/ b/"),
            ("read 'db=5'", "read \"db=5\""),
            ("read 'a db=5 b' db=main db=5/", "read \"a db=5 b\" db=5/ db=main"),
        ] {
            assert_eq!(parse(written).grants(), meant);
            assert_eq!(parse(written), parse(meant));
        }
    }

    #[test]
    fn default_password_has_all_rights_and_survives_a_reload_unless_it_changes() {
        let load = |password: &str| Users::default().with_default_password(password.as_bytes());
        let user = Arc::clone(load("secret").unwrap().named(b"default").next().unwrap());
        assert!(user.credential.verify(b"secret") && !user.credential.is_slow());
        assert_eq!(user.grants(), "read,write,admin");
        assert!(
            load("secret").unwrap().renew(&user).is_some() && load("other").unwrap().renew(&user).is_none()
        );
        assert!(load("").is_err());
        let error = Users::parse(&format!("\n{user}")).unwrap().with_default_password(b"secret").unwrap_err();
        assert!(error.starts_with("line 2 of the users file"), "{error}");
    }

    #[test]
    fn invalid_users_line_is_reported_and_never_widens_access() {
        let hash = Credential::of_token(b"t");
        for (line, problem) in [
            ("web".to_owned(), "expected NAME"),
            ("web hunter2 read".to_owned(), "second word"),
            (format!("web {hash} read, write"), "unknown right"),
            (format!("web {hash} read,db=16"), "invalid database"),
            (format!("web {hash} read db=16"), "invalid database"),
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
