use serde_json::json;

use super::*;
use crate::fixtures::{plan, plans, split, status_of, view_of, words};
use crate::json::to_value;

#[test]
fn a_plan_is_described_by_its_source_and_destination() {
    let view = view_of([status_of(1)]);
    let told = |status| change(&view, &status);
    let is = |from: &str, to: &str| (from.to_owned(), to.to_owned());
    assert_eq!(told(plan(1, 1, &[4, 2, 3], Purpose::Repair)), is("n1", "04040404"));
    assert_eq!(told(plan(1, 1, &[1, 2, 3, 4, 5], Purpose::Degree)), is("-", "04040404, 05050505"));
    assert_eq!(told(plan(1, 1, &[2], Purpose::Degree)), is("n1, n3", "-"));
    assert_eq!(told(plan(1, 1, &[2, 1, 3], Purpose::Balance)), is("n1 leads", "n2 leads"));
    assert_eq!(told(split()), is("-", "partition 9 (slots 12288-16383)"));
}

#[test]
fn open_plans_are_shown_with_their_progress() {
    let view = view_of([status_of(1)]);
    let mut copied = plan(1, 1, &[4, 2, 3], Purpose::Drain);
    copied.copied = 120 << 20;
    copied.total = 800 << 20;
    let mut open = plans([copied, plan(2, 0, &[2, 1, 3], Purpose::Balance)]);
    open.held_up = "n4 is full".to_owned();
    let text = text(&view, &open, false);
    let lines = words(&text);
    assert_eq!(lines[0], ["plan", "partition", "from", "to", "why", "copied", "age"], "{text}");
    assert_eq!(
        lines[1],
        ["1", "1", "n1", "04040404", "drain", "120", "of", "800", "MiB", "90", "s"],
        "{text}"
    );
    assert_eq!(lines[2][..6], ["2", "directory", "n1", "leads", "n2", "leads"], "{text}");
    assert!(text.ends_with("\n\n2 plans open, 120 of 800 MiB copied\nblocked: n4 is full"), "{text}");
}

#[test]
fn bytes_to_copy_are_estimated_until_the_leader_reports_them() {
    let view = view_of([status_of(1)]);
    // The partition has 50 bytes of keys and values.
    assert_eq!(bytes(&view, &plan(1, 1, &[1, 2, 4], Purpose::Repair)), Some(50));
    assert_eq!(bytes(&view, &plan(1, 1, &[1, 4, 5], Purpose::Repair)), Some(100));
    assert_eq!(bytes(&view, &plan(1, 1, &[1, 2], Purpose::Degree)), None);
    assert_eq!(bytes(&view, &plan(1, 7, &[1, 4], Purpose::Repair)), None);
}

#[test]
fn an_empty_plan_list_is_shown_with_the_reason() {
    let view = view_of([status_of(1)]);
    assert_eq!(text(&view, &Plans::default(), false), "no open plans");
    let held_up = Plans { plans: Vec::new(), held_up: "no node is free".to_owned() };
    assert_eq!(text(&view, &held_up, true), "no replica would be moved\nblocked: no node is free");
}

#[test]
fn a_preview_says_if_it_is_cut() {
    let view = view_of([status_of(1)]);
    let preview = |moves| text(&view, &plans(vec![plan(1, 1, &[4, 2, 3], Purpose::Repair); moves]), true);
    assert!(preview(PLANS_LIMIT).ends_with("more may follow"));
    assert!(!preview(PLANS_LIMIT - 1).contains("more may follow"));
}

#[test]
fn json_for_a_split_and_for_a_dry_run_has_the_documented_shape() {
    let view = view_of([status_of(1)]);
    let json = to_value(&shape(&view, &plans([split()]), true));
    assert_eq!(json["held_up"], json!(null));
    assert_eq!(json["plans"][0]["split"], json!({ "group": 9, "slots": [12_288, 16_383] }));
    assert_eq!((&json["plans"][0]["plan"], &json["plans"][0]["age_ms"]), (&json!(null), &json!(null)));
    let stranger = to_value(&shape(&view, &plans([plan(1, 1, &[4], Purpose::Drain)]), false));
    assert_eq!(stranger["plans"][0]["to"], json!([{ "id": "04".repeat(16), "name": null }]));
}
