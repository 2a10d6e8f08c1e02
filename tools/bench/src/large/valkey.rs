//! The maintenance of one Valkey. Its checkpoint is a rewrite of the append-only file.

use std::fs;
use std::path::Path;

use redis::{InfoDict, cmd};

use super::maintenance::Maintenance;
use crate::fill::Records;
use crate::process::wait;
use crate::system::{System as _, Valkey};
use crate::{Fallible, client};

fn info(valkey: &Valkey, server: u16) -> Fallible<InfoDict> {
    Ok(cmd("INFO").query(&mut client::connect(valkey.address(server))?)?)
}

/// Waits until a server's INFO shows this value. Fails if a server exits.
fn await_info(valkey: &mut Valkey, server: u16, field: &str, value: &str) -> Fallible<()> {
    wait(&format!("{field}:{value}"), || {
        valkey.check()?;
        Ok(info(valkey, server)
            .is_ok_and(|info| info.get::<String>(field).is_some_and(|found| found == value)))
    })
}

impl Maintenance for Valkey {
    fn begin_checkpoint(&mut self) -> Fallible<()> {
        // The reply follows the fork, whose pause belongs to the checkpoint. So this does not wait for it.
        Ok(self.connect(0)?.send_packed_command(&cmd("BGREWRITEAOF").get_packed_command())?)
    }

    fn await_checkpoints(&mut self) -> Fallible<()> {
        await_info(self, 0, "aof_rewrite_in_progress", "0")?;
        await_info(self, 0, "aof_last_bgrewrite_status", "ok")
    }

    /// The replica has no append-only file.
    fn replace(&mut self, _: usize) -> Fallible<()> {
        self.add_server(false)?;
        await_info(self, 1, "master_link_status", "up")
    }

    /// Rewrites the append-only file if most of it has been appended, as after the fill.
    fn prepare_restart(&mut self, _: usize, _: Option<Records>) -> Fallible<Option<u64>> {
        let info = info(self, 0)?;
        if info.get::<u64>("aof_current_size") > info.get::<u64>("aof_base_size").map(|base| 2 * base) {
            self.begin_checkpoint()?;
            self.await_checkpoints()?;
        }
        Ok(None)
    }

    fn restart(&mut self, _: usize) -> Fallible<()> {
        self.kill();
        self.add_server(true)?;
        await_info(self, 0, "loading", "0")
    }

    /// Removes the replica, so that every part finds a single server.
    fn await_redundancy(&mut self) -> Fallible<()> {
        self.remove_replicas()
    }

    fn backup(&mut self, file: &Path) -> Fallible<()> {
        cmd("BGSAVE").exec(&mut self.connect(0)?)?;
        await_info(self, 0, "rdb_bgsave_in_progress", "0")?;
        await_info(self, 0, "rdb_last_bgsave_status", "ok")?;
        Ok(fs::rename(self.dir(0).join("dump.rdb"), file)?)
    }

    fn discard(&mut self) -> Fallible<()> {
        self.kill();
        Ok(fs::remove_dir_all(self.dir(0).join("appendonlydir"))?)
    }

    /// A server with an append-only file ignores a backup, but adopts one that has that file's name.
    fn restore(&mut self, file: &Path) -> Fallible<()> {
        fs::hard_link(file, self.dir(0).join("appendonly.aof"))?;
        self.restart(0)
    }
}
