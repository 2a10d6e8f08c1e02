//! Golden samples of the messages about collections, and of the rows that store each Redis type.

use super::*;
use crate::layout::{hash, list, names, sorted_set, stream};
use crate::message::data::{Action, Change, Expiry, Failure, Locked, Response};
use crate::message::rows::*;

#[test]
fn edits_match_golden_bytes() {
    let rows = vec![
        RowState { index: Index::Names, subkey: text("a"), value: Some(text("v")) },
        RowState { index: Index::Order, subkey: text("b"), value: None },
    ];
    let edit = Box::new(Edit {
        kind: Type::SortedSet,
        base: Base::Own,
        metadata: text("m"),
        expiry: Expiry::Keep,
        rows,
    });
    let encoded = "04 02 01 'm' 01 02 01 01 'a' 01 01 'v' 02 01 'b' 00";
    check(&[(Action::Edit(edit.clone()), &*format!("08 {encoded}")), (Action::GetNonEmpty, "09")]);
    check(&[(Change::Edit(edit), &*format!("04 {encoded}")), (Change::Touch(Expiry::After(7)), "05 03 07")]);
    check(&[
        (Base::Empty, "01"),
        (Base::Moved(text("k")), "03 01 'k'"),
        (Base::Adopted(text("k")), "04 01 'k'"),
    ]);
    check(&[(Type::Hash, "01"), (Type::List, "02"), (Type::Set, "03"), (Type::Stream, "05")]);
    check(&[(Failure::Empty, "04")]);
    check(&[(Locked { lock: VERSION, item: None }.marked_as_collection(), "c000000080000005 09 00")]);
    check(&[(Part::Range { table: 5, from: text("a"), until: Some(text("b")) }, "05 05 01 'a' 01 01 'b'")]);
    check(&[(
        Part::Long { table: Some(5), key: text("a"), offset: 7, until: None },
        "06 01 05 01 'a' 07 00",
    )]);
}

#[test]
fn deadlines_of_fields_match_golden_bytes() {
    let expiry = Expiry::of(Some(7), 9.try_into().ok());
    let row = RowState { index: Index::Deadlines, subkey: text("f"), value: hash::deadline_value(expiry) };
    assert_eq!(hash::expiry_of(row.value.as_deref()), expiry);
    check(&[(row, "03 01 'f' 01 0a 04 07 0000000000000009")]);
    let head = Head { kind: Type::Hash, metadata: text("m"), names: 2, order: 1, bytes: 8 };
    check(&[(Excerpt { key: 3, head, found: Vec::new() }, "03 fe 01 01 'm' 02 01 08 00")]);
}

#[test]
fn selections_and_excerpts_match_golden_bytes() {
    let index = Index::Order;
    check(&[
        (Select::Row { index, subkey: text("a") }, "01 02 01 'a'"),
        (Select::Rank { index, subkey: text("a") }, "02 02 01 'a'"),
        (Select::Range { index, from: End::Front, skip: 3, count: 4 }, "03 02 01 03 04"),
        (Select::Range { index, from: End::Back, skip: 3, count: 4 }, "03 02 02 03 04"),
        (Select::Search { from: End::Back, skip: 3, value: text("v") }, "05 02 03 01 'v'"),
    ]);
    check(&[(Found::Mismatches { value: text("v"), first: 3, count: 4 }, "04 01 'v' 03 04")]);
    check(&[(Select::Fields, "07")]);
    check(&[(Found::Fields(vec![Row { subkey: text("s"), value: text("v") }]), "05 01 01 's' 01 'v'")]);
    check(&[(Selection { key: 1, select: Select::Preview, ahead: 9 }, "01 04 09")]);
    let head = Head { kind: Type::List, metadata: text("m"), names: 0, order: 7, bytes: 8 };
    let found = vec![
        Found::Row(RowState { index, subkey: text("a"), value: None }),
        Found::Rank { index, subkey: text("a"), rank: 5 },
        Found::Rows { index, first: 6, rows: vec![Row { subkey: text("b"), value: text("v") }] },
    ];
    check(&[(
        Response::Fetched {
            at: LogIndex(9),
            keys: Vec::new(),
            excerpts: vec![Excerpt { key: 3, head, found }],
        },
        "0d 09 00 01 03 02 01 'm' 00 07 08 03 01 02 01 'a' 00 02 02 01 'a' 05 03 02 06 01 01 'b' 01 'v'",
    )]);
}

#[test]
fn a_stream_with_groups_has_a_type_that_older_clients_cannot_read() {
    let head = |names| Head { kind: Type::Stream, metadata: text(""), names, order: 7, bytes: 8 };
    let excerpt = |names| Excerpt { key: 3, head: head(names), found: Vec::new() };
    check(&[(excerpt(0), "03 05 00 00 07 08 00"), (excerpt(1), "03 ff 05 00 01 07 08 00")]);
}

#[track_caller]
fn assert_stored_as(bytes: &[u8], notation: &str) {
    assert_eq!(bytes, unhex(notation), "{bytes:02x?}");
}

/// These rows exist on users' disks, so the expected bytes must never change.
#[test]
fn rows_of_hashes_and_sets_match_golden_bytes() {
    assert_stored_as(&names::subkey(b"a"), "1e964e1f 'a'");
    assert_stored_as(&names::subkey(&[0x61; 64]), "7d26ee8c 61*64");
    let long = Bytes::from(vec![0x61; 65]);
    let row = names::set_row(&long);
    assert_stored_as(
        &row.subkey,
        "db82a064 61*64 635361c48bb9eab14198e76ea8ab7f1a41685d6ad62aa9146d301d4f17eb0ae0",
    );
    assert_eq!((names::set_member(&row), &row.value), (long.clone(), &text("a")));
    let field = hash::Field { ordinal: 300, name: long, value: text("v") };
    assert_stored_as(&field.row_value(), "412c 01 'a' 'v'");
    assert_eq!(hash::Field::from_row(&Row { value: field.row_value(), ..row }), field);
    assert_stored_as(&hash::metadata(300), "0000012c");
}

#[test]
fn rows_of_sorted_sets_match_golden_bytes() {
    for (score, encoded) in
        [(-1.0, "400f ff*6"), (-0.0, "80 00*7"), (1.5, "bff8 00*6"), (f64::INFINITY, "fff0 00*6")]
    {
        let scored = sorted_set::Scored { member: text("m"), score };
        assert_stored_as(&scored.name_value(), encoded);
        assert_stored_as(&scored.order_row().subkey, &format!("{encoded} 'm'"));
        assert_eq!(sorted_set::Scored::from_order_row(&scored.order_row()), scored);
    }
    let long = sorted_set::Scored { member: vec![0x61; 1025].into(), score: 0.0 };
    assert_stored_as(&long.name_value(), "80 00*7 61*961");
    assert_stored_as(
        &long.order_row().subkey,
        "80 00*7 61*1024 4a82297889eb505cf6b5cbdf69977afab4632d6557539782f657bd7dc78091a5",
    );
    assert_stored_as(&long.order_row().value, "61");
}

#[test]
fn rows_of_lists_and_streams_match_golden_bytes() {
    let mut pushes = list::Pushes::default();
    for (end, position) in [(End::Front, "7f ff*7"), (End::Back, "80 00*6 01"), (End::Back, "80 00*6 02")] {
        assert_stored_as(&pushes.next(end), position);
    }
    assert_stored_as(&pushes.encode(), "00*7 01 00*7 02");
    let [last_id, max_deleted_id] = [(1, 2), (3, 4)].map(|(ms, seq)| stream::Id { ms, seq });
    assert_stored_as(&last_id.subkey(), "00*7 01 00*7 02");
    let metadata = stream::Metadata { last_id, max_deleted_id, entries_added: 5 };
    assert_stored_as(&metadata.encode(), "00*7 01 00*7 02 00*7 03 00*7 04 00*7 05");
    assert_stored_as(&stream::row_value(&[text("f"), text("")]), "01 'f' 00");
}
