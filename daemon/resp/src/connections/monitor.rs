//! `MONITOR`, which streams the commands of a daemon's clients (docs/reference/redis.md#monitoring).
//!
//! The thread that begins a command formats it once, and puts it into the inbox of each monitor. While there is no
//! monitor, a command costs one load of a counter.
//!
//! A script's own commands are not shown. It may run on another daemon and several times, and only its reply returns.

mod lines;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, Reply};
use haystack_memory::Budget;

pub(super) use self::lines::{Line, Transcript};
use super::clients::{Action, Client, Clients, User};

/// Each monitor slows down all clients, and has a backlog of its own.
const MONITORS_MAX: usize = 32;

/// The monitors on all threads of a daemon.
#[derive(Debug, Default)]
pub(super) struct Monitors {
    clients: Locked<Vec<Arc<Client>>>,
    /// The length of `clients`, which every command reads.
    count: AtomicUsize,
}

/// A connection is a monitor for as long as it holds this.
#[derive(Debug)]
pub(super) struct Monitor {
    all: Arc<Monitors>,
    client: Arc<Client>,
}

/// A monitor sees the keys, values and addresses of all users.
pub(super) fn check_monitor(user: &User) -> Result<(), Reply> {
    user.check_right(user.sees_other_users(), "monitor")
}

impl Monitors {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.count.load(Relaxed) > 0
    }

    pub(super) fn add(self: &Arc<Self>, client: &Arc<Client>) -> Result<Monitor, Reply> {
        let mut clients = self.clients.write();
        if clients.len() == MONITORS_MAX {
            return Err(Limit::Connections
                .error(format!("ERR this daemon already has {MONITORS_MAX} monitors; close one of them")));
        }
        clients.push(Arc::clone(client));
        self.count.store(clients.len(), Relaxed);
        Ok(Monitor { all: Arc::clone(self), client: Arc::clone(client) })
    }

    /// Sends lines to all monitors, which get them without others in between.
    pub(super) fn show(&self, unix_ms: u64, lines: &[Line], clients: &mut Clients, memory: &Budget) {
        let frames = Line::encode(lines, unix_ms);
        let share = Action::cover(memory, frames.len());
        let frames = Arc::new((frames, share));
        for monitor in self.clients.read().iter() {
            clients.interrupts.extend(monitor.inbox.write().show(&frames));
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        let mut clients = self.all.clients.write();
        clients.retain(|client| client.id != self.client.id);
        self.all.count.store(clients.len(), Relaxed);
    }
}
