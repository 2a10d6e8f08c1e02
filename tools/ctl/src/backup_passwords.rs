//! Keeps the password of the user `default` out of scheduled backups, which hold only a salted hash of it. A password
//! file may have that hash in place of the password, so a restored cluster accepts the same password.

use std::io;
use std::path::{Path, PathBuf};

use haystack_password::Credential;
use haystack_wire::message::shared::{SharedConfig, User};

use crate::instances;

/// The name of the password file in the Helm chart, whose backups have no daemon's config beside them.
const CHART_FILE: &str = "password";

/// The password files of a config directory.
pub(crate) struct PasswordFiles(Vec<PathBuf>);

impl PasswordFiles {
    pub(crate) fn of(dir: &Path) -> Self {
        let configs = instances::configs(dir);
        let of_chart = configs.is_empty().then(|| CHART_FILE.into());
        let names = configs.into_iter().filter_map(|config| config.resp_password_file).chain(of_chart);
        Self(names.filter_map(|name| dir.join(name).canonicalize().ok()).collect())
    }

    /// Whether `path` is one of them, by any name.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        path.canonicalize().is_ok_and(|path| self.0.contains(&path))
    }
}

/// The text for the backup's copy of a password file, or `None` if it holds no valid password. The same hash replaces the
/// unsalted one that `haystackctl user` stored in the shared configuration up to release 0.6.0.
pub(crate) fn salt(file: &Path, shared: &mut SharedConfig) -> io::Result<Option<String>> {
    let Ok(password) = haystack_password::read_file(file) else { return Ok(None) };
    let mut random = [0; _];
    getrandom::fill(&mut random).map_err(|error| io::Error::other(error.to_string()))?;
    let salted = Credential::of_host_password(password.as_bytes(), random).to_string();
    let unsalted = Credential::of_token(password.as_bytes()).to_string();
    for entry in shared.users.iter_mut().filter(|entry| entry.user.name == User::DEFAULT_NAME) {
        entry
            .user
            .hashes
            .iter_mut()
            .filter(|hash| **hash == unsalted)
            .for_each(|hash| hash.clone_from(&salted));
        // This may be a digest of the unsalted hash.
        entry.replaces = None;
    }
    Ok(Some(salted + "\n"))
}

#[cfg(test)]
mod tests {
    use haystack_wire::keys::Rights;
    use haystack_wire::message::shared::UserEntry;

    use super::*;

    #[test]
    fn unsalted_hash_that_an_earlier_release_has_stored_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(CHART_FILE);
        std::fs::write(&file, "hunter2\n").unwrap();
        let hashes = vec![Credential::of_token(b"hunter2").to_string()];
        let user = User { name: "default".to_owned(), hashes, rights: Rights::ALL, ..User::default() };
        let entry = UserEntry { replaces: Some(user.fingerprint()), user };
        let mut shared = SharedConfig { users: vec![entry], ..SharedConfig::default() };
        assert!(PasswordFiles::of(dir.path()).contains(&file));
        let text = salt(&file, &mut shared).unwrap().unwrap();
        let UserEntry { user, replaces } = &shared.users[0];
        assert!(user.hashes == [text.trim()] && user.has_host_password() && replaces.is_none());
        assert!(Credential::parse_salted(text.trim().as_bytes()).unwrap().verify(b"hunter2"));
    }
}
