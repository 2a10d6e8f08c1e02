//! Exports loaded scripts. Redis cannot list its own, so an import has none.

use std::collections::BTreeSet;

use haystack_client::ListOptions;
use haystack_commands::script::ScriptStore;
use haystack_wire::database::{Database, SCRIPT_PREFIX};
use redis::{Value, cmd};

use super::super::remote::Remote;
use super::Transfer;
use crate::failure::Failure;
use crate::{code, functions};

impl Transfer<'_> {
    /// Loads the shared scripts and those of these databases into each of the destination's primaries. One that is left
    /// behind is only counted, since clients load theirs again.
    pub(super) fn export_scripts(
        &mut self,
        remote: &Remote,
        databases: &BTreeSet<Database>,
    ) -> Result<(), Failure> {
        if functions::is_confined(&mut self.connection) {
            return Ok(());
        }
        let servers = (0..remote.endpoints().count()).map(|node| remote.shard(node, 0).connect());
        let mut servers: Vec<_> = servers.collect::<Result<_, _>>()?;
        self.report.scripts = 0;
        // Database 0 stores the shared scripts.
        for database in BTreeSet::from_iter(databases.iter().copied().chain([Database::default()])) {
            for entry in self.client.list_with(ListOptions::prefix(database.key(&SCRIPT_PREFIX.into()))) {
                let entry = entry.map_err(|error| self.context.client_failure(&error, false))?;
                let is_selected = code::database_of(&entry.key).is_none_or(|it| databases.contains(&it));
                if !is_selected || ScriptStore::is_index(&entry.key) {
                    continue;
                }
                let mut is_copied = self.prefix.is_empty();
                for server in servers.iter_mut().filter(|_| self.prefix.is_empty()) {
                    let load = cmd("SCRIPT").arg("LOAD").arg(&entry.value[..]).clone();
                    is_copied &= !matches!(server.run([load])?.remove(0), Value::ServerError(_));
                }
                self.report.scripts += u64::from(!is_copied);
            }
        }
        Ok(())
    }
}
