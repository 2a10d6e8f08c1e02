//! Arguments of `user`.

use std::path::PathBuf;

use haystack_wire::grant::Databases;
use haystack_wire::keys::Rights;
use haystack_wire::message::shared;
use structopt::StructOpt;

use super::init::Bundle;

/// Manage the users of the Redis port on all nodes
#[derive(Debug, StructOpt)]
pub(crate) enum UserCommand {
    /// Add a user, and print its random token unless you choose a password
    Add(Add),
    /// Give a user a new token or password. The old one keeps working until `user revoke`
    Passwd(Passwd),
    /// Revoke the older of a user's two passwords, or its key, and close the connections that used it
    Revoke(Revoke),
    /// Replace a user's rights, databases and prefixes, also for its open connections
    Rights(Grant),
    /// Close a user's connections, and refuse its passwords and its key until `user resume`
    Suspend(Named),
    /// Let a suspended user log in again, with the passwords, key and rights that it has
    Resume(Named),
    /// Remove a user, even one that the hosts' files define, and close its connections
    Remove(Named),
    /// Forget all that these commands have set for a user, so that the hosts' files decide again
    Reset(Reset),
    /// Write the current users to this host's users file, so that it holds no revoked password
    Save(Bundle),
    /// List the users with their rights, and where each is defined
    List,
}

/// A user's name.
#[derive(Debug, StructOpt)]
pub(crate) struct Named {
    /// User name. Clients that send only a password are the user `default`
    #[structopt(value_name = "NAME", parse(try_from_str = name))]
    pub(crate) name: String,
}

/// Arguments of `user add`.
#[derive(Debug, StructOpt)]
pub(crate) struct Add {
    #[structopt(flatten)]
    pub(crate) user: Named,
    /// Any of read, write and admin, with commas. Without --db or --prefix, FLUSHDB needs admin
    #[structopt(long, value_name = "RIGHTS", default_value = "read,write", parse(try_from_str = Rights::from_words))]
    pub(crate) rights: Rights,
    /// Allow only these databases, such as 5 or 1,2, and their channels
    #[structopt(long, value_name = "LIST", default_value = "all")]
    pub(crate) db: Databases,
    /// Allow only the keys that begin with this text; may be repeated [default: all keys]
    #[structopt(long, value_name = "TEXT", number_of_values = 1, multiple = true, parse(try_from_str = prefix))]
    pub(crate) prefix: Vec<String>,
    /// File with the password to use instead of a token; - reads standard input, or asks on a terminal
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) password_file: Option<PathBuf>,
    /// Give the user the function libraries that are stored under its name, as after a restore
    #[structopt(long)]
    pub(crate) keep_libraries: bool,
}

/// Arguments of `user passwd`.
#[derive(Debug, StructOpt)]
pub(crate) struct Passwd {
    #[structopt(flatten)]
    pub(crate) user: Named,
    /// File with the password to use instead of a token; - reads standard input, or asks on a terminal
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(crate) password_file: Option<PathBuf>,
    /// Revoke the earlier passwords at once, as after a leak. Applications fail until they have the new one
    #[structopt(long)]
    pub(crate) revoke_old: bool,
}

/// Arguments of `user revoke`.
#[derive(Debug, StructOpt)]
pub(crate) struct Revoke {
    #[structopt(flatten)]
    pub(crate) user: Named,
    /// Revoke the newer password instead, which undoes `user passwd`
    #[structopt(long)]
    pub(crate) new: bool,
    /// Revoke the user's key for native clients instead
    #[structopt(long, conflicts_with = "new")]
    pub(crate) key: bool,
}

/// Arguments of `user rights`.
#[derive(Debug, StructOpt)]
#[structopt(
    usage = "haystackctl user rights NAME (--rights RIGHTS | --db LIST | --prefix TEXT | --all-keys)... [OPTIONS]"
)]
pub(crate) struct Grant {
    #[structopt(flatten)]
    pub(crate) user: Named,
    /// Any of read, write and admin, with commas [default: unchanged]
    #[structopt(long, value_name = "RIGHTS", parse(try_from_str = Rights::from_words), required_unless_one = &["db", "prefix", "all-keys"])]
    pub(crate) rights: Option<Rights>,
    /// Allow only these databases, such as 5 or 1,2, or `all` [default: unchanged]
    #[structopt(long, value_name = "LIST")]
    pub(crate) db: Option<Databases>,
    /// Allow only the keys that begin with this text; may be repeated [default: unchanged]
    #[structopt(long, value_name = "TEXT", number_of_values = 1, multiple = true, parse(try_from_str = prefix))]
    pub(crate) prefix: Vec<String>,
    /// Allow all keys of the user's databases
    #[structopt(long, conflicts_with = "prefix")]
    pub(crate) all_keys: bool,
}

/// Arguments of `user reset`.
#[derive(Debug, StructOpt)]
pub(crate) struct Reset {
    #[structopt(flatten)]
    pub(crate) user: Named,
    /// Do not ask for confirmation
    #[structopt(long)]
    pub(crate) yes: bool,
}

pub(super) fn name(text: &str) -> Result<String, String> {
    shared::User::check_name(text).map(|()| text.to_owned())
}

fn prefix(text: &str) -> Result<String, String> {
    match text {
        "" => Err("a prefix is empty: omit it to allow all keys".to_owned()),
        _ if text.ends_with('*') => Err("a prefix is not a pattern: omit the *".to_owned()),
        _ if text.len() > haystack_wire::message::client::KEY_LIMIT => {
            Err("a prefix is longer than any key".to_owned())
        }
        _ => Ok(text.to_owned()),
    }
}
