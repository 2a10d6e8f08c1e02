//! The body of the `config` target of `tests/fuzz`. It accepts any bytes, and panics if a property is violated.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use crate::config::Resolved;
use crate::config::file::parse;
use crate::config::host::Host;
use crate::config::resolve::resolve_on;
use crate::error::{Failure, Problems};

/// A fake host with fixed DNS records and addresses, so that results do not depend on the machine.
fn host() -> Host {
    Host {
        lookup: |name, port| match name {
            "n1" => Ok(vec![SocketAddr::from(([10, 0, 0, 1], port))]),
            "n6" => Ok(vec![SocketAddr::new(IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 6]), port)]),
            _ => Err(io::Error::other("no such name")),
        },
        owns: |ip| ip == IpAddr::from([10, 0, 0, 1]),
        source_for: |_| Some([10, 0, 0, 1].into()),
        memory: |daemons| (16 << 30) / daemons,
        is_confined: || false,
        cores: || 6,
        name: || "thishost".to_owned(),
        members: |_| None,
        is_in_memory_mode: |_| false,
    }
}

fn read(text: &str) -> Result<Resolved, Failure> {
    let (settings, places) = parse(Path::new("h.toml"), text).map_err(Failure::Config)?;
    resolve_on(&host(), settings, None, places)?.complete()
}

/// Parses a config file. Every error must have a location, and valid settings must round-trip through `Display`.
pub fn config(data: &[u8]) {
    let Ok(text) = core::str::from_utf8(data) else { return };
    match read(text) {
        Ok(resolved) => {
            let shown = resolved.to_string();
            let again = read(&shown).unwrap_or_else(|failure| panic!("{failure}\n{shown}"));
            assert_eq!(again.to_string(), shown);
            assert!(again.keys_needing_restart(&shown).is_empty());
        }
        Err(Failure::Config(Problems(problems)) | Failure::Unresolved(Problems(problems))) => {
            assert!(!problems.is_empty(), "wrong, and nothing is said");
            for problem in problems {
                assert!(!problem.place.is_empty() && !problem.text.is_empty(), "{problem:?}");
            }
        }
        Err(failure) => panic!("not about the configuration: {failure}"),
    }
}
