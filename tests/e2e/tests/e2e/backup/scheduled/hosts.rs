//! Hosts with different settings take turns, and `status` counts only the backups that a restore could use.

use serde_json::Value;

use super::*;
use crate::advice::reported;

/// Three durable daemons, each with a config directory of its own.
struct Hosts {
    dir: TempDir,
    cluster: Cluster,
}

impl Hosts {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster =
            Cluster::bootstrap_keyed(binary("haystackd"), 3, &["--partitions=1", "--durable=true"]);
        cluster.order(&["put", "order", "paid"]);
        cluster.kill_all();
        for name in ["n1", "n2", "n3"] {
            let config = dir.path().join(name).join("haystackd.toml");
            fs::create_dir(config.parent().unwrap()).unwrap();
            fs::write(&config, format!("state_dir = {:?}", cluster.state_dir(name))).unwrap();
            fs::write(config.with_file_name("backup.conf"), "").unwrap();
            cluster.add_flags(name, &["--config", config.to_str().unwrap()]);
        }
        cluster.start_all();
        Self { dir, cluster }
    }

    fn backups(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("backups-{name}"))
    }

    /// Runs a host's timer with these lines in `backup.conf`, and returns what it says.
    fn run(&self, name: &str, settings: &str) -> String {
        let file = self.dir.path().join(name).join("backup.conf");
        fs::write(&file, format!("dir = {:?}\n{settings}", self.backups(name))).unwrap();
        self.cluster.coordinator();
        text(&self.cluster.ctl(&["backup", "--scheduled", file.to_str().unwrap(), "--timeout", "60"]).stderr)
    }

    /// Waits until the status has these fields of the backups, and complains with this phrase, or not at all of backups.
    fn until(&self, fields: &[(&str, Value)], phrase: Option<&str>) {
        self.cluster.poll_json(&["status"], |status| {
            let warnings = format!("{}{}", status["problems"], status["warnings"]);
            fields.iter().all(|(name, value)| status["backup"][name] == *value)
                && phrase.map_or(!warnings.contains("backup"), |phrase| warnings.contains(phrase))
        });
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_backup_counts_only_while_it_exists() {
    let mut hosts = Hosts::start();
    // The deadline runs before any timer has.
    hosts.until(&[("scheduled", true.into()), ("age_s", Value::Null)], None);
    assert!(hosts.run("n1", "").contains("backed up"));
    hosts.until(&[("copied", false.into()), ("overdue", false.into())], None);

    fs::remove_dir_all(hosts.backups("n1")).unwrap();
    assert!(hosts.run("n1", "").contains("backed up"));
    hosts.cluster.kill("n1");
    hosts.until(&[("overdue", false.into()), ("age_s", Value::Null)], Some("only on n1, which is down"));
    hosts.cluster.poll_json(&["status"], |status| status["nodes"][0]["up"] == false);
    assert!(hosts.run("n2", "").contains("backed up"));
    hosts.until(&[("overdue", false.into())], None);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_deleted_backup_is_missed_until_another_is_taken() {
    let hosts = Hosts::start();
    assert!(hosts.run("n1", "").contains("backed up"));
    fs::remove_dir_all(hosts.backups("n1")).unwrap();
    // The next run cannot create the directory again.
    fs::write(hosts.backups("n1"), "").unwrap();
    hosts.run("n1", "");
    hosts.until(&[("overdue", false.into()), ("age_s", Value::Null)], Some("ago on n1 was deleted"));

    fs::remove_file(hosts.backups("n1")).unwrap();
    assert!(hosts.run("n1", "").contains("backed up"));
    hosts.until(&[("overdue", false.into())], None);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_host_that_copies_makes_up_for_those_that_do_not() {
    let hosts = Hosts::start();
    let remote = hosts.dir.path().join("remote");
    let copy = format!("copy = ['cp', '-r', '{{path}}', '{}/{{name}}']", remote.display());
    assert!(hosts.run("n2", "").contains("backed up"));
    assert!(hosts.run("n1", &copy).contains("did not copy"));
    hosts.until(&[("overdue", true.into()), ("requires_copy", true.into())], Some("a backup failed on n1"));
    reported(&hosts.cluster, "was not copied");
    hosts.cluster.order(&["wait", "--ready"]);
    hosts.cluster.order(&["rolling-check", "--wait"]);
    let status = hosts.cluster.ctl(&["status", "--timeout", "60"]);
    assert!(
        status.status.code() == Some(1) && text(&status.stdout).contains("- the scheduled backup is overdue")
    );
    fs::create_dir(&remote).unwrap();
    assert!(hosts.run("n1", &copy).contains("an earlier run had backed up"));
    assert!(hosts.run("n3", "").contains("no backup is due"));
    assert_eq!([&remote, &hosts.backups("n1")].map(|dir| fs::read_dir(dir).unwrap().count()), [1, 1]);
    hosts.until(&[("copied", true.into()), ("last_failure", Value::Null)], Some("has no `copy` on n2, n3"));

    assert!(hosts.run("n2", "every = 'never'").contains("off on this host"));
    assert!(hosts.run("n3", "kep = 3").contains("kep"));
    hosts.until(&[("overdue", false.into())], Some("n3 takes no backups"));
    hosts.run("n3", &format!("{copy}\nevery = '2d'"));
    hosts.until(&[("every_s", 86_400.into())], Some("says otherwise on n3"));
    hosts.cluster.order(&["config", "set", "backup_every", "3d"]);
    hosts.until(&[("every_s", (3 * 86_400).into())], None);
    hosts.cluster.until_logged("n1", "changed: backup_every");
    assert_eq!(hosts.cluster.log("n1").matches("shared configuration changed").count(), 1);
    hosts.cluster.until_logged("n1", "primary_key: ");
}

#[test]
#[ignore = "tests/run e2e"]
fn the_failed_copy_of_a_forced_backup_is_reported_until_a_later_run_has_made_it() {
    let hosts = Hosts::start();
    let [old, new] = ["old", "new"].map(|name| hosts.dir.path().join(name));
    let copy = |remote: &Path| format!("copy = ['cp', '-r', '{{path}}', '{}/{{name}}']", remote.display());
    fs::create_dir(&old).unwrap();
    assert!(hosts.run("n1", &copy(&old)).contains("haystackctl: backed up"));
    assert!(hosts.run("n1", &copy(&new)).contains("no backup is due"));

    let file = hosts.dir.path().join("n1/backup.conf");
    let forced =
        hosts.cluster.ctl(&["backup", "--scheduled", "--force", file.to_str().unwrap(), "--timeout", "60"]);
    assert_fails(&forced, 2, &["did not copy", "the next run tries again"]);
    hosts.until(&[("overdue", false.into())], Some("a backup failed on n1"));
    assert!(hosts.run("n1", &copy(&new)).contains("did not copy"));

    fs::create_dir(&new).unwrap();
    assert!(hosts.run("n1", &copy(&new)).contains("backed up"));
    hosts.until(&[("copied", true.into()), ("last_failure", Value::Null)], None);
    assert!(hosts.run("n1", &copy(&new)).contains("no backup is due"));
    assert_eq!([&new, &hosts.backups("n1")].map(|dir| fs::read_dir(dir).unwrap().count()), [1, 2]);
}
