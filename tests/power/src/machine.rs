//! The host's side of a guest: its disk images, its configuration, its serial line and its power switch.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use haystack_launcher::{binary, root, signal, text};

use crate::event::Event;
use crate::guest::{NODES, Settings};

/// The size of each node's disk. Small disks keep the logs short, so the nodes write checkpoints and recycle segments
/// every few boots; different sizes make them do so at different times. Replaying the usual 256 MiB log would take the
/// guest half a minute.
const DISK_MIB: [u64; 3] = [160, 176, 192];
/// The capacity of the queue of events that wait for the checker.
const QUEUE: usize = 1 << 16;

/// The files that outlive a boot.
pub(crate) struct Machine {
    dir: PathBuf,
    settings: Settings,
}

/// A running guest. Dropping it cuts the power.
pub(crate) struct Boot {
    launcher: Child,
    events: Receiver<Event>,
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
}

impl Machine {
    /// Creates empty disks and a new cluster's configuration, in the build directory.
    pub(crate) fn new(name: &str, haystackd: &Path, without_syncs: bool) -> Self {
        let dir = binary("haystack-power").ancestors().nth(2).unwrap().join("power-cuts").join(name);
        if dir.exists() {
            fs::remove_dir_all(&dir).unwrap();
        }
        fs::create_dir_all(&dir).unwrap();
        let settings = Settings {
            haystackd: haystackd.to_owned(),
            config_dir: dir.join("config"),
            without_syncs,
            preload: Some(dir.join("cached.so")),
            seed: 0,
        };
        run(Command::new(binary("haystackctl"))
            .args(["init", "--dir"])
            .arg(&settings.config_dir)
            .args(NODES.map(|(_, address, _)| address)));
        if let Some(library) = &settings.preload {
            let source = root().join("tests/power/src/cached.c");
            run(Command::new("cc")
                .args(["-shared", "-fPIC", "-o"])
                .args([library, &source])
                .args(without_syncs.then_some("-DNO_SYNC")));
        }
        let machine = Self { dir, settings };
        for (image, mib) in machine.images().iter().zip(DISK_MIB) {
            File::create(image).unwrap().set_len(mib << 20).unwrap();
            // Use 4 KiB blocks, as a production-sized file system would.
            run(Command::new("/sbin/mkfs.ext4")
                .args(["-q", "-b", "4096", "-m", "0", "-N", "4096"])
                .arg(image));
        }
        machine
    }

    /// Boots the guest. `is_cached` disables direct writes, which is needed to detect a missing sync: in this guest, a
    /// direct write survives a power cut even without one.
    pub(crate) fn boot(&self, seed: u64, is_cached: bool) -> Boot {
        let preload = self.settings.preload.clone().filter(|_| is_cached || self.settings.without_syncs);
        let settings = serde_json::to_string(&Settings { seed, preload, ..self.settings.clone() }).unwrap();
        let mut launcher = Command::new("setpriv")
            .args(["--pdeathsig", "TERM"])
            .args([&root().join("tests/netem/uml"), &self.dir, &binary("haystack-power")])
            .args(["--guest", &settings])
            .env("UML_DISKS", self.images().map(|image| image.display().to_string()).join("\n"))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut serial = BufReader::new(launcher.stdout.take().unwrap());
        let (sender, events) = sync_channel(QUEUE);
        thread::spawn(move || {
            let mut line = Vec::new();
            // Ignore a last line that the power cut left incomplete.
            while serial.read_until(b'\n', &mut line).is_ok() && line.pop() == Some(b'\n') {
                let event = serde_json::from_slice(&line);
                // Ignore send errors: the receiver is dropped once a violation is found.
                let _ = sender.send(event.unwrap_or_else(|_| Event::Violation(text(&line))));
                line.clear();
            }
        });
        Boot { launcher, events }
    }

    /// The file for everything that the guest reports, apart from reads and writes.
    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Appends the location of the log and the disk images to a failure message.
    pub(crate) fn explain(&self, failure: &dyn Display) -> String {
        format!("{failure}\nThe log and the disk images are in {}", self.dir.display())
    }

    pub(crate) fn remove_disks(&self) {
        self.images().into_iter().try_for_each(fs::remove_file).unwrap();
    }

    fn images(&self) -> [PathBuf; 3] {
        NODES.map(|(name, ..)| self.dir.join(name).with_extension("img"))
    }
}

impl Boot {
    pub(crate) fn next_event(&self, wait: Duration) -> Result<Event, RecvTimeoutError> {
        self.events.recv_timeout(wait)
    }

    /// Kills the guest's kernel, and returns the events that were still in transit. The serial line closes only when
    /// all its threads are gone, so nothing writes to the disks afterwards.
    pub(crate) fn cut(self) -> Vec<Event> {
        signal(self.launcher.id(), "TERM");
        self.events.iter().collect()
    }
}

impl Drop for Boot {
    fn drop(&mut self) {
        // Stop the guest if it is still running, which happens only after a violation. After `cut`, a second signal
        // would interrupt the launcher's cleanup.
        if !matches!(self.events.try_recv(), Err(std::sync::mpsc::TryRecvError::Disconnected)) {
            signal(self.launcher.id(), "TERM");
        }
        self.launcher.wait().unwrap();
    }
}
