use haystack_wire::database::Database;
use haystack_wire::layout::part::{PART_ROWS_MAX, Part};
use haystack_wire::layout::sorted_set::Scored;
use haystack_wire::layout::stream::Metadata;
use haystack_wire::message::rows::Type;
use haystack_wire::rng::Rng;

use super::*;

fn parse(text: &str) -> Result<(Database, Option<Part>), String> {
    serde_json::from_str::<Typed>(text).unwrap().parse()
}

fn write(database: Database, part: Option<&Part>) -> String {
    serde_json::to_string(&Typed::new(database, part)).unwrap()
}

#[test]
fn every_type_is_written_as_it_was_read() {
    for text in [
        "{}",
        r#"{"db":15}"#,
        r#"{"type":"hash","elements":[["z","1"],["",{"b64":"/w=="}],["a","\n"]]}"#,
        concat!(
            r#"{"type":"hash","elements":[["z","1"],["k","2"],[{"b64":"/w=="},"3"],["a","4"]],"deadlines":["#,
            r#"{"field":"z","ttl_ms":1},{"field":{"b64":"/w=="},"ttl_ms":3155760000000000},{"field":"a","ttl_ms":7}]}"#,
        ),
        r#"{"db":1,"type":"list","offset":7,"more":true,"elements":["a","a",{"b64":"AA=="}]}"#,
        r#"{"type":"set","offset":7,"more":false,"elements":[]}"#,
        r#"{"type":"zset","elements":[["a","-inf"],["b",3],["c",3.25],["d","inf"]]}"#,
        r#"{"type":"stream","last_id":"9-1","max_deleted_id":"9-1","entries_added":2,"elements":[["1-0",["f","v","f","w"]]]}"#,
        r#"{"type":"stream","last_id":"9-1","max_deleted_id":"0-0","entries_added":5,"elements":[]}"#,
        concat!(
            r#"{"type":"stream","offset":0,"more":true,"last_id":"0-0","max_deleted_id":"0-0","entries_added":0,"#,
            r#""groups":[{"entries_read":null,"last_id":"0-0","name":""},{"entries_read":3,"last_id":"7-1","name":"g"}],"#,
            r#""consumers":[{"active_ms":null,"group":"g","name":{"b64":"/w=="},"seen_ms":5}],"#,
            r#""pending":[{"consumer":{"b64":"/w=="},"delivered_ms":4,"deliveries":2,"group":"g","id":"7-1"}],"elements":[]}"#,
        ),
    ] {
        let (database, part) = parse(text).unwrap();
        assert_eq!(write(database, part.as_ref()), text);
    }
}

#[test]
fn scores_keep_every_bit_across_the_parts_of_a_sorted_set() {
    let mut rng = Rng::from_u64(1);
    let scored = |number: usize| {
        let score = f64::from_bits(rng.below(f64::INFINITY.to_bits()));
        Element::Scored(Scored { member: number.to_string().into(), score })
    };
    let elements = (0..=PART_ROWS_MAX).map(scored).collect();
    let parts = part_of(Type::SortedSet, 0, &[], elements, Metadata::default(), true).unwrap().split();
    assert!(
        parts.iter().map(|part| (part.offset, part.is_last)).eq([(0, false), (PART_ROWS_MAX as u64, true)])
    );
    for part in parts {
        assert!(parse(&write(Database::default(), Some(&part))).unwrap().1 == Some(part));
    }
}

#[test]
fn invalid_records_are_rejected_with_the_expected_form() {
    for (text, phrase) in [
        (r#"{"db":16}"#, "0 to 15"),
        (r#"{"db":"1"}"#, "0 to 15"),
        (r#"{"elements":["a"]}"#, "needs a `type`"),
        (r#"{"type":"json"}"#, "needs a `type`"),
        (r#"{"type":"hash"}"#, r#"such as [["field","value"]]"#),
        (r#"{"deadlines":[]}"#, "needs a `type`"),
        (r#"{"type":"hash","elements":[["f","v"]],"deadlines":{"f":5}}"#, "`deadlines` must look like"),
        (r#"{"type":"hash","elements":[["f","v"]],"deadlines":[{"field":"f","ttl":5}]}"#, "item 1"),
        (r#"{"type":"hash","elements":[["f","v"]],"deadlines":[["f",0]]}"#, "from 1 to"),
        (r#"{"type":"hash","elements":[["f","v"]],"deadlines":[["f",1.5]]}"#, "whole number"),
        (r#"{"type":"hash","elements":[["f","v"]],"deadlines":[["g",5]]}"#, "not among"),
        (r#"{"type":"hash","elements":[["f","v"]],"deadlines":[["f",5],["f",6]]}"#, "repeats"),
        (r#"{"type":"set","elements":["f"],"deadlines":[["f",5]]}"#, "only a hash"),
        (r#"{"type":"list","elements":[]}"#, "empty"),
        (r#"{"type":"list","elements":["a",1]}"#, "element 2"),
        (r#"{"type":"list","elements":[{"b64":"*"}]}"#, "element 1"),
        (r#"{"type":"list","offset":18446744073709551615,"elements":["a"]}"#, "`offset`"),
        (r#"{"type":"list","last_id":"1-1","elements":["a"]}"#, "only a stream"),
        (r#"{"type":"zset","elements":[["a","nan"]]}"#, "element 1"),
        (r#"{"type":"zset","elements":[["a",1],["a",2]]}"#, "repeats"),
        (r#"{"type":"stream","elements":[["1-1",["f"]]]}"#, "element 1"),
        (r#"{"type":"stream","elements":[["2-1",["f","v"]],["1-1",["f","v"]]]}"#, "above 2-1"),
        (r#"{"type":"set","groups":[{"name":"g","last_id":"0-0"}],"elements":["a"]}"#, "only a stream"),
        (r#"{"type":"stream","groups":{"g":"0-0"},"elements":[]}"#, "`groups` must look like"),
        (r#"{"type":"stream","groups":[{"name":"g","last_id":"0-0","read":1}],"elements":[]}"#, "item 1"),
        (r#"{"type":"stream","groups":[["g","0-0",1],["g","1-0",1]],"elements":[]}"#, "twice"),
    ] {
        let problem = parse(text).unwrap_err();
        assert!(problem.contains(phrase), "{text}: {problem}");
    }
}
