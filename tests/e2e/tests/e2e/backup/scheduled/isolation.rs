//! However a cluster comes by another's `backup.conf`, it adds nothing to that one's storage until the operator says so.

use haystack_e2e::process::outcome;

use super::*;

const REMEDY: &str = "config set backup_isolation no";

/// A cluster that has taken and copied one backup. Other clusters can reach both its `dir` and its copies.
struct Original {
    source: Source,
    backup: PathBuf,
}

fn copy_to(remote: &Path) -> String {
    fs::create_dir_all(remote).unwrap();
    format!("copy = [\n  'cp', '-r', '{{path}}',\n  '{}/{{name}}',\n]", remote.display())
}

fn count_backups(dir: &Path) -> usize {
    fs::read_dir(dir)
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().path().join("data.backup").exists())
        .count()
}

fn run_timer(cluster: &Cluster, config_dir: &Path) -> String {
    cluster.order(&["backup", "--scheduled", config_dir.join("backup.conf").to_str().unwrap()])
}

fn until_copied(cluster: &Cluster) {
    cluster.poll_json(&["status"], |status| {
        status["backup"]["copied"] == true && !status["warnings"].to_string().contains("backup")
    });
}

impl Original {
    fn new() -> Self {
        let source = Source::new("init --redis");
        // As after an earlier recovery. The next cluster must not inherit this choice.
        source.cluster.order(&["config", "set", "backup_isolation", "no"]);
        let (output, backup) = source.back_up(&copy_to(&source.dir.path().join("remote")));
        assert!(output.status.success(), "{output:?}");
        Self { source, backup }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.source.dir.path().join(name)
    }

    /// Checks that the backups of `cluster` stay out, that it says how to change that, and that this works.
    fn assert_isolates(&self, cluster: &Cluster, config_dir: &str) {
        let stored = || ["backups", "remote"].map(|name| count_backups(&self.path(name)));
        let said = run_timer(cluster, &self.path(config_dir));
        assert!(said.contains("backed up") && said.contains(REMEDY), "{said}");
        assert_eq!(stored(), [1, 1]);
        cluster.poll_json(&["status"], |status| status["warnings"].to_string().contains(REMEDY));

        cluster.order(&Vec::from_iter(REMEDY.split(' ')));
        let said = run_timer(cluster, &self.path(config_dir));
        assert!(!said.contains("warning") && !self.path("backups/.isolated").exists(), "{said}");
        assert_eq!(count_backups(&self.path("remote")), 2);
        until_copied(cluster);
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn hosts_that_are_set_up_from_a_backup_are_isolated_with_or_without_a_restore() {
    for restores in [true, false] {
        let original = Original::new();
        let output = init_from(&original.backup, &original.path("new"));
        assert!(output.status.success() && text(&output.stderr).contains(REMEDY), "{output:?}");
        let cluster = start(&original.path("new"));
        cluster.poll_json(&["status"], |status| status["problems"].to_string().contains("awaits"));
        if restores {
            assert!(cluster.order(&["restore", original.backup.to_str().unwrap()]).contains(REMEDY));
        } else {
            cluster.order(&["found", "--without-restore", "--yes"]);
        }
        original.assert_isolates(&cluster, "new");
    }
}

/// As with the same values of the chart, or with files that were copied by hand.
#[test]
#[ignore = "tests/run e2e"]
fn a_restored_cluster_with_the_same_settings_is_isolated() {
    for (flag, file) in [
        ("--bootstrap=auto", ""),
        ("--bootstrap=auto", "data.backup"),
        ("--bootstrap=restore", "data.backup"),
    ] {
        let original = Original::new();
        let cluster = Cluster::found(1, &[flag]);
        assert!(cluster.order(&["restore", original.backup.join(file).to_str().unwrap()]).contains(REMEDY));
        original.assert_isolates(&cluster, "etc");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_fork_is_isolated() {
    let mut original = Original::new();
    let cluster = &mut original.source.cluster;
    cluster.stop("n1");
    assert_eq!(outcome(&["storage", "fork", cluster.state_dir("n1").to_str().unwrap()]).0, 0);
    cluster.start_all();
    original.assert_isolates(&original.source.cluster, "etc");
}

/// Gives `cluster` the `backup.conf` of an original that has since chosen other storage, and has stored nothing there yet.
fn assert_stays_out_of_new_storage(cluster: &Cluster) {
    let root = tempfile::tempdir().unwrap();
    let [etc, dir, remote] = ["etc", "backups", "remote"].map(|name| root.path().join(name));
    assert!(offline("init 127.0.0.1 --dir", &etc).status.success());
    fs::write(etc.join("backup.conf"), format!("dir = {dir:?}\n{}", copy_to(&remote))).unwrap();
    let said = run_timer(cluster, &etc);
    assert!(said.contains("backed up") && said.contains(REMEDY), "{said}");
    assert_eq!([&dir, &remote, &dir.join(".isolated")].map(|dir| count_backups(dir)), [0, 0, 1]);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_restored_cluster_stays_out_of_storage_that_the_original_chose_later() {
    let source = Source::new("init --redis");
    let earlier_copy = copy_to(&source.dir.path().join("remote"));
    for settings in ["", &earlier_copy] {
        assert_stays_out_of_new_storage(&succeed(&source.back_up(settings).1));
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_cluster_that_skips_its_restore_is_isolated() {
    let cluster = Cluster::found(1, &["--bootstrap=restore"]);
    cluster.order(&["found", "--without-restore", "--yes"]);
    assert_stays_out_of_new_storage(&cluster);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_fork_is_isolated_even_if_the_original_had_no_backups_yet() {
    for is_configured in [false, true] {
        let mut cluster = Cluster::found(1, &["--durable=true"]);
        if is_configured {
            cluster.order(&Vec::from_iter(REMEDY.split(' ')));
        }
        cluster.stop("n1");
        assert_eq!(outcome(&["storage", "fork", cluster.state_dir("n1").to_str().unwrap()]).0, 0);
        cluster.start_all();
        assert_stays_out_of_new_storage(&cluster);
    }
}
