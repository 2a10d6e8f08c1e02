//! The `ACL` command, which describes users in Valkey's rules. It changes nothing, and shows no hash of a password.

use bytes::Bytes;
use haystack_commands::protocol::{Reply, echoed, lowercase, unknown_subcommand, wrong_arity};
use haystack_wire::grant::Databases;
use haystack_wire::keys::Rights;

use crate::connections::clients::{User, Users};

/// A user's grant, in the four parts that `ACL GETUSER` has.
struct Rules {
    commands: String,
    keys: String,
    channels: String,
    databases: String,
}

/// All commands, less those that the user may never run. A command that only shows a user less, such as `CLIENT LIST`, stays.
fn commands(user: &User) -> String {
    let Rights { read, write, admin } = user.rights;
    let rules = [
        (read, "-@read -psubscribe -pubsub -ssubscribe -subscribe"),
        (write, "-@write -publish -spublish"),
        (admin, "-client|kill"),
        (user.may_flush(), "-flushall -flushdb"),
        (user.is_cluster_admin(), "-config|resetstat -config|set -script|flush"),
        (user.reads_all(), "-latency|histogram -script|show"),
        (user.sees_other_users(), "-acl|list -acl|users -monitor"),
    ];
    let refused = rules.into_iter().filter(|(is_allowed, _)| !is_allowed).map(|(_, rule)| rule);
    Vec::from_iter(["+@all"].into_iter().chain(refused)).join(" ")
}

/// The pattern that matches all names with a prefix. Valkey's rules cannot hold a space, which would start another rule,
/// so that is written as `\x20`. So are other invisible characters, and bytes that are no UTF-8.
fn pattern(prefix: &[u8]) -> String {
    let in_hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
    let escape = |it: char| match it {
        '*' | '?' | '[' | ']' | '\\' => format!("\\{it}"),
        _ if it.is_whitespace() || it.is_control() => in_hex(it.to_string().as_bytes()),
        _ => it.to_string(),
    };
    let parts =
        prefix.utf8_chunks().flat_map(|it| it.valid().chars().map(escape).chain([in_hex(it.invalid())]));
    String::from_iter(parts) + "*"
}

impl Rules {
    fn of(user: &User) -> Self {
        let patterns = |sign: &str| {
            Vec::from_iter(user.prefixes.iter().map(|prefix| format!("{sign}{}", pattern(prefix)))).join(" ")
        };
        let (keys, channels) = match (user.rights.read, user.rights.write) {
            (true, true) => (patterns("~"), patterns("&")),
            (true, false) => (patterns("%R~"), patterns("&")),
            (false, true) => (patterns("%W~"), patterns("&")),
            (false, false) => Default::default(),
        };
        let databases = if user.databases == Databases::ALL {
            "alldbs".to_owned()
        } else {
            format!("db={}", user.databases)
        };
        Self { commands: commands(user), keys, channels, databases }
    }
}

/// The user's line in `ACL LIST`.
fn line(user: &User, flags: &[&str]) -> Reply {
    let Rules { commands, keys, channels, databases } = Rules::of(user);
    let reset = if channels == "&*" { "" } else { "resetchannels" };
    let mut words = vec!["user", &user.name];
    words.extend(flags);
    words.extend([&keys, reset, &channels, &databases, &commands]);
    words.retain(|word| !word.is_empty());
    Reply::bulk(words.join(" "))
}

/// The reply to `ACL GETUSER`.
fn describe(user: &User, flags: &[&'static str]) -> Reply {
    let Rules { commands, keys, channels, databases } = Rules::of(user);
    Reply::fields([
        ("flags", Reply::Set(flags.iter().copied().map(Reply::bulk).collect())),
        ("passwords", Reply::Array(Vec::new())),
        ("commands", Reply::bulk(commands)),
        ("keys", Reply::bulk(keys)),
        ("channels", Reply::bulk(channels)),
        ("databases", Reply::bulk(databases)),
        ("selectors", Reply::Array(Vec::new())),
    ])
}

/// On a port without `users`, the caller is the only user, and needs no password.
pub(crate) fn acl(caller: &User, users: Option<&Users>, words: &[Bytes]) -> Result<Reply, Reply> {
    let flags: &[_] = if users.is_some() { &["on"] } else { &["on", "nopass"] };
    let name = |user: &User| Reply::bulk(user.name.clone());
    let everyone = |command: &str| {
        caller.check_right(caller.sees_other_users(), command)?;
        let listed = users.into_iter().flat_map(Users::iter).map(|(_, user)| user);
        Ok::<_, Reply>(listed.chain(users.is_none().then_some(caller)))
    };
    Ok(match (&*lowercase(&words[1]), &words[2..]) {
        (b"whoami", _) => name(caller),
        (b"users", []) => Reply::Array(everyone("acl|users")?.map(name).collect()),
        (b"list", []) => Reply::Array(everyone("acl|list")?.map(|user| line(user, flags)).collect()),
        (b"getuser", [wanted]) if *wanted == caller.name => describe(caller, flags),
        // The right is checked first, so a refusal does not tell whether the user exists.
        (b"getuser", [wanted]) => everyone("acl|getuser")?
            .find(|user| *wanted == user.name)
            .map_or(Reply::Nil, |user| describe(user, flags)),
        (verb @ (b"getuser" | b"list" | b"users"), _) => {
            return Err(wrong_arity(&format!("acl|{}", echoed(verb))));
        }
        _ => {
            let supported = "GETUSER, LIST, USERS or WHOAMI; manage users with `haystackctl user`";
            return Err(unknown_subcommand(words, supported));
        }
    })
}

#[cfg(test)]
mod tests {
    use haystack_commands::glob;

    use super::*;

    #[test]
    fn a_pattern_matches_only_its_prefix_and_is_one_word() {
        for prefix in ["", "a/", "a*", "[a]?", "\\", "é:"] {
            assert_eq!(glob::prefix(pattern(prefix.as_bytes()).as_bytes()), prefix.as_bytes());
        }
        assert_eq!(pattern(b"a +@all\n\xff\\x20"), r"a\x20+@all\x0a\xff\\x20*");
    }
}
