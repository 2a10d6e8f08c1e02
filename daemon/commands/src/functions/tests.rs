use haystack_wire::database::Database;

use super::*;

fn library(name: &str, functions: &[&'static str]) -> Library {
    let function =
        |name: &&'static str| Function { name: (*name).into(), description: None, flags: Flags::default() };
    Library::new(format!("#!lua name={name}\n").into(), functions.iter().map(function).collect()).unwrap()
}

#[test]
fn the_stored_format_is_permanent() {
    let stored =
        Bytes::from("1:1,7:settled,13:#!lua name=a\n,45:1:f,19:no-writes allow-oom,5:2:hi,,1:G,0:,0:,,");
    let registry = Registry::decode(&stored).unwrap();
    let (library, function) = registry.find(b"F").unwrap();
    assert_eq!((&library.name[..], function.description.as_deref()), (&b"a"[..], Some(&b"hi"[..])));
    assert!(function.flags.is_read_only() && registry.find(b"g").is_some());
    assert_eq!(registry.stored(), Ok(Some(stored.clone())));
    // The only shorter value that is valid has no library.
    let valid = (0..stored.len()).filter(|len| Registry::decode(&stored.slice(..*len)).is_some());
    assert_eq!(Vec::from_iter(valid), ["1:1,7:settled,".len()]);
}

#[test]
fn only_a_change_that_withdraws_code_unsettles_a_registry() {
    let mut registry = Registry::default();
    assert!(!registry.clear() && !registry.remove(b"a"));
    assert_eq!(registry.stored(), Ok(None));
    assert_eq!(registry.insert(library("a", &["f"])), Ok(true));
    assert_eq!(registry.insert(library("a", &["f"])), Ok(false));
    assert!(registry.insert(library("b", &["g", "F"])).is_err() && registry.find(b"g").is_none());
    assert!(!registry.is_unsettled);
    let changes: [fn(&mut Registry) -> bool; 3] =
        [|it| it.insert(library("a", &["g"])).unwrap(), |it| it.remove(b"a"), Registry::clear];
    for change in changes {
        let mut changed = registry.clone();
        assert!(change(&mut changed) && changed.find(b"f").is_none());
        assert!(Registry::decode(&changed.stored().unwrap().unwrap()).unwrap().is_unsettled);
    }
}

#[test]
fn no_database_shows_a_registry() {
    for owner in [SHARED, "web"] {
        assert_eq!(Database::showing(&registry_key(owner)), None);
    }
}
