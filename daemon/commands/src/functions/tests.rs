use haystack_wire::database::Database;
use haystack_wire::ids::Slot;
use haystack_wire::slot::{SLOTS, slot_of};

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
fn a_registry_that_was_unsettled_opens() {
    let registry = Registry::decode(&"1:1,9:unsettled,13:#!lua name=a\n,10:1:f,0:,0:,,".into()).unwrap();
    assert!(registry.find(b"f").is_some());
}

#[test]
fn a_change_tells_whether_it_has_changed_anything() {
    let mut registry = Registry::default();
    assert!(!registry.remove(b"a"));
    assert_eq!(registry.stored(), Ok(None));
    assert_eq!(registry.insert(library("a", &["f"])), Ok(true));
    assert_eq!(registry.insert(library("a", &["f"])), Ok(false));
    assert!(registry.insert(library("b", &["g", "F"])).is_err() && registry.find(b"g").is_none());
    let changes: [fn(&mut Registry) -> bool; 2] =
        [|it| it.insert(library("a", &["g"])).unwrap(), |it| it.remove(b"a")];
    for change in changes {
        let mut changed = registry.clone();
        assert!(change(&mut changed) && changed.find(b"f").is_none());
    }
}

#[test]
fn the_keys_of_registries_are_permanent_and_no_database_shows_them() {
    let five = Database::new(5).unwrap();
    for (key, expected, database) in [
        (Owner::Shared.key(), "{haystack.db:functions}", None),
        (previous::user_key("web"), "{haystack.db:functions}web", None),
        (Owner::Database(Database::default()).key(), "{haystack.db:functions}:", Database::new(0)),
        (
            Owner::Prefixes(five, &["a".into()]).key(),
            "{haystack.db05.fa}{haystack.db:functions}:eee411109a229046154bc9d75265a9ccb23a3a9c",
            Some(five),
        ),
    ] {
        assert_eq!((&key[..], Owner::database_of(&key)), (expected.as_bytes(), database));
        assert!(is_registry(&key) && Database::showing(&key).is_none());
    }
}

#[test]
fn a_change_writes_the_stamps_that_its_callers_test_and_no_others() {
    let written =
        |owner: Owner<'_>| Vec::from_iter(stamps::writes([owner.key()].iter()).into_iter().map(|it| it.key));
    let all = written(Owner::Shared);
    assert!(all.iter().all(|key| stamps::is_stamp(key) && Database::showing(key).is_none()));
    for database in Database::all() {
        let own = written(Owner::Database(database));
        assert!(own.iter().all(|key| Database::split(key).0 == database));
        for first in (0..SLOTS).step_by(64) {
            let stamp = stamps::near(database, Slot(first));
            assert!(own.contains(&stamp) && all.contains(&stamp));
            let slot = slot_of(&stamp);
            assert!(database.slot().map_or((first..first + 64).contains(&slot.0), |own| own == slot));
        }
    }
}
