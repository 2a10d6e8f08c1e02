//! Copies function libraries. Only a prefix or a confined key leaves them out.
//!
//! An import of one database gives that database its own libraries, and any other writes the shared ones. Redis has one set
//! for all databases, so an export joins the shared libraries and those of its databases. An existing library is kept or
//! replaced like an existing key.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use haystack_client::ListOptions;
use haystack_commands::functions::{Flags, Function, Library, Owner, REGISTRY_PREFIX, Registry};
use haystack_commands::protocol::Reply;
use haystack_wire::database::Database;
use haystack_wire::level::Feature;
use redis::{Value, cmd, from_redis_value};

use super::super::remote::Remote;
use super::super::server::{Server, error_text};
use super::super::survey::Survey;
use super::Transfer;
use crate::failure::Failure;
use crate::functions;
use crate::writer::Mode;

/// Libraries by name. One that the cluster cannot hold has the reason instead.
type Listed = BTreeMap<String, Result<Library, String>>;

const DIFFERS: &str = "the destination has another of that name; pass --overwrite to replace it";
const CLASHES: &str = "applications have different ones of that name, and Redis holds only one; export each database to its own server";

fn name_of(library: &Library) -> String {
    String::from_utf8_lossy(library.name()).into_owned()
}

fn reason(error: Reply) -> String {
    let text = match &error {
        Reply::Error(text) => text,
        Reply::Refused(error) => &*error.text,
        _ => "",
    };
    text.trim_start_matches("ERR ").to_owned()
}

fn field<T: redis::FromRedisValue>(fields: &mut HashMap<String, Value>, name: &str) -> Option<T> {
    from_redis_value(fields.remove(name)?).ok()
}

fn parse_function(mut fields: HashMap<String, Value>) -> Option<Function> {
    Some(Function {
        name: field::<Vec<u8>>(&mut fields, "name")?.into(),
        description: field::<Option<Vec<u8>>>(&mut fields, "description")?.map(Bytes::from),
        flags: Flags::parse(field::<Vec<String>>(&mut fields, "flags")?)?,
    })
}

fn parse_library(entry: Value) -> Option<(String, Result<Library, String>)> {
    let mut fields = from_redis_value(entry).ok()?;
    let source: Vec<u8> = field(&mut fields, "library_code")?;
    let functions = field::<Value>(&mut fields, "functions")?.into_sequence().ok()?;
    let functions = functions.into_iter().map(|it| parse_function(from_redis_value(it).ok()?));
    let library = match functions.collect() {
        Some(functions) => Library::new(source.into(), functions).map_err(reason),
        None => Err("a function has an unknown flag".to_owned()),
    };
    Some((field(&mut fields, "library_name")?, library))
}

/// A server's libraries. The inner error says why it does not show them.
fn list(server: &mut Server) -> Result<Result<Listed, String>, Failure> {
    Ok(match server.run([cmd("FUNCTION").arg(&["LIST", "WITHCODE"]).clone()])?.remove(0) {
        Value::ServerError(error) => Err(format!("FUNCTION LIST fails: {}", error_text(&error))),
        reply => reply
            .into_sequence()
            .ok()
            .and_then(|entries| entries.into_iter().map(parse_library).collect())
            .ok_or_else(|| "FUNCTION LIST has an unexpected reply".to_owned()),
    })
}

/// Connects to a server's selected database, since another cluster's libraries depend on that.
fn connect(remote: &Remote, node: usize) -> Result<Server, Failure> {
    remote.shard(node, remote.database().unwrap_or(0)).connect()
}

/// Adds libraries to a registry. Returns the names of those that it refuses, each with the reason.
fn merge(registry: &mut Registry, listed: &Listed, mode: Mode) -> BTreeMap<String, String> {
    let before = registry.clone();
    if mode != Mode::Keep {
        // A function may have moved from one of these to another.
        listed.iter().filter(|(_, it)| it.is_ok()).for_each(|(name, _)| _ = registry.remove(name.as_bytes()));
    }
    let mut refused = BTreeMap::new();
    for (name, library) in listed {
        let mut merged = registry.clone();
        let result = library.clone().and_then(|library| {
            if registry.library(name.as_bytes()).is_some_and(|old| *old != library) {
                return Err(DIFFERS.to_owned());
            }
            merged.insert(library).and_then(|_| merged.stored()).map_err(reason)
        });
        match result {
            Ok(_) => *registry = merged,
            Err(reason) => drop(refused.insert(name.clone(), reason)),
        }
    }
    // A library that could not be replaced stays, unless another has taken one of its names.
    for old in refused.keys().filter_map(|name| before.library(name.as_bytes())) {
        drop(registry.insert(old.clone()));
    }
    refused
}

impl Transfer<'_> {
    /// Makes the cluster's libraries equal to the source's. A follower calls this repeatedly, since no feed reports them.
    pub(super) fn import_libraries(&mut self, remote: &Remote, survey: &Survey) -> Result<(), Failure> {
        self.report.libraries = survey.0.iter().map(|sample| sample.libraries).max().unwrap_or(0);
        self.report.has_lost_library = false;
        // Another cluster's INFO counts no libraries if their partition is slow to answer.
        let may_have_any =
            self.report.libraries > 0 || !self.libraries.is_empty() || remote.cluster_id.is_some();
        if !may_have_any || !self.prefix.is_empty() || functions::is_confined(&mut self.connection) {
            return Ok(());
        }
        // The nodes of a Redis Cluster should have the same libraries, but nothing ensures that.
        let mut listed = Listed::new();
        for node in 0..remote.endpoints().count() {
            match list(&mut connect(remote, node)?)? {
                Ok(more) => listed.extend(more),
                Err(reason) => {
                    self.lose_libraries("the function libraries", &reason);
                    return Ok(());
                }
            }
        }
        if listed.is_empty() && self.libraries.is_empty() {
            return Ok(());
        }
        let owner = self.imported_database(remote).map_or(Owner::Shared, Owner::Database);
        let level = self.context.requirement.level();
        if owner != Owner::Shared && level.is_some_and(|level| !level.has(Feature::DatabaseCode)) {
            let reason = "a database has its own only from feature level 10 on; finish the upgrade first";
            self.lose_libraries("the function libraries", reason);
            return Ok(());
        }
        let mut refused = BTreeMap::new();
        functions::change(&mut self.connection, owner, self.context, |registry| {
            let before = registry.clone();
            let deleted = self.libraries.iter().filter(|name| !listed.contains_key(*name));
            deleted.for_each(|name| _ = registry.remove(name.as_bytes()));
            refused = merge(registry, &listed, self.mode);
            registry.libraries() != before.libraries()
        })?;
        self.libraries = listed.into_keys().filter(|name| !refused.contains_key(name)).collect();
        self.report_refused(&refused);
        Ok(())
    }

    /// The only database that an import writes, unless that is database 0 by default, which most URLs name.
    fn imported_database(&self, remote: &Remote) -> Option<Database> {
        self.database.or_else(|| remote.database().filter(|number| *number != 0).and_then(Database::new))
    }

    /// The libraries that these databases call, by name, and the names of those of which Redis could hold only one version.
    fn exported_libraries(
        &self,
        databases: &BTreeSet<Database>,
    ) -> Result<(BTreeMap<String, Library>, BTreeSet<String>), Failure> {
        let mut libraries = BTreeMap::<String, Library>::new();
        let mut clashes = BTreeSet::new();
        let mut shared = Registry::default();
        // Database 0 stores the shared registry.
        for database in BTreeSet::from_iter(databases.iter().copied().chain([Database::default()])) {
            for entry in self.client.list_with(ListOptions::prefix(database.key(&REGISTRY_PREFIX.into()))) {
                let entry = entry.map_err(|error| self.context.client_failure(&error, false))?;
                let decode = || Registry::decode(&entry.value).ok_or_else(functions::damaged);
                if entry.key == Owner::Shared.key() {
                    shared = decode()?;
                } else if databases.contains(&database) {
                    for library in decode()?.libraries() {
                        if libraries.entry(name_of(library)).or_insert_with(|| library.clone()) != library {
                            clashes.insert(name_of(library));
                        }
                    }
                }
            }
        }
        for library in shared.libraries() {
            // A database's own library hides a shared one, which only another database would miss.
            if libraries.entry(name_of(library)).or_insert_with(|| library.clone()) != library
                && databases.len() > 1
            {
                clashes.insert(name_of(library));
            }
        }
        libraries.retain(|name, _| !clashes.contains(name));
        Ok((libraries, clashes))
    }

    /// Loads the libraries of these databases into each of the destination's primaries.
    pub(super) fn export_libraries(
        &mut self,
        remote: &Remote,
        databases: &BTreeSet<Database>,
    ) -> Result<(), Failure> {
        if functions::is_confined(&mut self.connection) {
            return Ok(());
        }
        let (copied, clashes) = self.exported_libraries(databases)?;
        if !self.prefix.is_empty() {
            self.report.libraries = (copied.len() + clashes.len()) as u64;
            return Ok(());
        }
        let mut refused = BTreeMap::from_iter(clashes.into_iter().map(|name| (name, CLASHES.to_owned())));
        for node in (0..remote.endpoints().count()).filter(|_| !copied.is_empty()) {
            let mut server = connect(remote, node)?;
            let existing = list(&mut server)?.unwrap_or_default();
            for (name, library) in &copied {
                let problem = match existing.get(name) {
                    Some(Ok(old)) if old.source() == library.source() => None,
                    Some(_) if self.mode == Mode::Keep => Some(DIFFERS.to_owned()),
                    _ => self.load_library(&mut server, library)?,
                };
                refused.extend(problem.map(|problem| (name.clone(), problem)));
            }
        }
        self.report.has_lost_library = false;
        self.report_refused(&refused);
        Ok(())
    }

    /// Returns why the server has refused the library, if it has.
    fn load_library(&self, server: &mut Server, library: &Library) -> Result<Option<String>, Failure> {
        let replaces = (self.mode != Mode::Keep).then_some("REPLACE");
        let load = cmd("FUNCTION").arg("LOAD").arg(replaces).arg(&library.source()[..]).clone();
        Ok(if let Value::ServerError(error) = server.run([load])?.remove(0) {
            Some(error_text(&error))
        } else {
            None
        })
    }

    fn report_refused(&mut self, refused: &BTreeMap<String, String>) {
        self.report.libraries = refused.len() as u64;
        for (name, reason) in refused {
            self.lose_libraries(&format!("the function library {name:?}"), reason);
        }
    }

    fn lose_libraries(&mut self, which: &str, reason: &str) {
        self.report.has_lost_library = true;
        self.warn_once(format!("cannot copy {which}: {reason}"));
    }
}
