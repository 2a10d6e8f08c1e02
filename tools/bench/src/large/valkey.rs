//! One Valkey or Redis that syncs every write. Its checkpoint is a rewrite of the append-only file.

use std::fs;
use std::time::Duration;

use redis::{InfoDict, RedisResult, cmd};

use super::system::System;
use super::{Bench, Fallible};
use crate::hosts::Hosts;
use crate::others::{Other, Running};
use crate::pipelines::connect;
use crate::process::lifetime_processor_time;

/// The file that BGSAVE writes.
const BACKUP: &str = "dump.rdb";

pub(super) struct Valkey<'a> {
    bench: Bench<'a>,
    running: Running,
    /// Whether the append-only file was rewritten after the fill.
    is_rewritten: bool,
}

impl<'a> Valkey<'a> {
    pub(super) fn start(bench: Bench<'a>) -> Fallible<Self> {
        let running = Other::Redis.start_in(Hosts::Loopback, &bench.options.dir, bench.options.port, true)?;
        let running = running.ok_or("neither valkey-server nor redis-server is on the PATH")?;
        let mut valkey = Self { bench, running, is_rewritten: false };
        valkey.fill()?;
        Ok(valkey)
    }

    fn call(&self, command: &str) -> Fallible<()> {
        Ok(cmd(command).exec(&mut connect(Hosts::Loopback.addr(0, self.bench.options.port))?)?)
    }

    /// Waits until a server's INFO shows this value. Fails if a server exits.
    fn await_info(&mut self, server: u16, field: &str, value: &str) -> Fallible<()> {
        let address = Hosts::Loopback.addr(server, self.bench.options.port + server);
        let info = || -> RedisResult<InfoDict> { cmd("INFO").query(&mut connect(address)?) };
        self.bench.wait(&format!("{field}:{value}"), || {
            if self.running.processes.iter_mut().any(|process| process.has_ended()) {
                return Err(format!("{} has exited", self.running.version).into());
            }
            Ok(info().is_ok_and(|info| info.get::<String>(field).is_some_and(|found| found == value)))
        })
    }

    fn load(&mut self) -> Fallible<()> {
        self.running.start_primary()?;
        self.await_info(0, "loading", "0")
    }
}

impl System for Valkey<'_> {
    fn name(&self) -> String {
        self.running.version.clone()
    }

    fn ports(&mut self) -> Fallible<Vec<u16>> {
        Ok(vec![self.bench.options.port])
    }

    fn fill(&mut self) -> Fallible<()> {
        self.is_rewritten = false;
        Ok(self.running.store(self.bench.records(), self.bench.over)?)
    }

    fn begin_checkpoint(&mut self) -> Fallible<()> {
        self.is_rewritten = true;
        // The reply follows the fork, whose pause belongs to the checkpoint. So this does not wait for it.
        let mut connection = connect(Hosts::Loopback.addr(0, self.bench.options.port))?;
        Ok(connection.send_packed_command(&cmd("BGREWRITEAOF").get_packed_command())?)
    }

    fn await_checkpoints(&mut self) -> Fallible<()> {
        self.await_info(0, "aof_rewrite_in_progress", "0")?;
        self.await_info(0, "aof_last_bgrewrite_status", "ok")
    }

    fn replace(&mut self) -> Fallible<()> {
        self.running.start_replica()?;
        self.await_info(1, "master_link_status", "up")
    }

    fn prepare_restart(&mut self, _: bool) -> Fallible<Option<u64>> {
        if !self.is_rewritten {
            self.begin_checkpoint()?;
            self.await_checkpoints()?;
        }
        Ok(None)
    }

    fn restart(&mut self) -> Fallible<Duration> {
        self.running.kill();
        self.load()?;
        Ok(lifetime_processor_time(self.running.processes[0].0.id())?)
    }

    /// Removes the replica, so that every part finds a single server.
    fn await_redundancy(&mut self) -> Fallible<()> {
        Ok(self.running.remove_replicas()?)
    }

    fn backup(&mut self) -> Fallible<()> {
        self.call("BGSAVE")?;
        self.await_info(0, "rdb_bgsave_in_progress", "0")?;
        self.await_info(0, "rdb_last_bgsave_status", "ok")
    }

    fn prepare_restore(&mut self) -> Fallible<()> {
        let dir = self.running.primary_dir();
        if !dir.join(BACKUP).exists() {
            self.backup()?;
        }
        self.running.kill();
        Ok(fs::remove_dir_all(dir.join("appendonlydir"))?)
    }

    /// A server with an append-only file ignores a backup, but adopts one that has that file's name.
    fn restore(&mut self) -> Fallible<()> {
        let dir = self.running.primary_dir();
        fs::hard_link(dir.join(BACKUP), dir.join("appendonly.aof"))?;
        self.load()
    }
}
