//! Rules that keep a subject in one place.

use crate::workspace::{is_under, product_code, report};

/// Reports each line of product code that `is_match` accepts, unless it lies in one of the `homes`.
fn confine(homes: &[&str], remedy: &str, is_match: impl Fn(&str) -> bool) {
    let found = Vec::from_iter(product_code().filter(|line| is_match(&line.text)));
    let (inside, outside): (Vec<_>, Vec<_>) =
        found.iter().partition(|line| is_under(line.file.trim_end_matches(".rs"), homes));
    assert!(!inside.is_empty(), "the rule matches nothing in {homes:?}, so it is outdated");
    report(&Vec::from_iter(outside.iter().map(|line| format!("{}:{}: {remedy}", line.file, line.number))));
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn only_codecs_name_a_sentinel() {
    let codecs = ["wire/src/message/fetch/codec", "wire/src/message/inspection", "wire/src/message/memory"];
    let remedy = "use the variant that the codec decodes this into";
    for sentinel in
        ["HOLD_RENEWABLE", "PROGRESS_INQUIRY", "PIN_SKIP", "Selection::DATES", "::PASSWORDS ", "WITHHELD:"]
    {
        confine(&codecs, remedy, |text| {
            format!("{} ", text.replace(['.', ',', ')', ';'], " ")).contains(sentinel)
        });
    }
    confine(&["wire/src/message/metadata", "wire/src/message/patch"], "use `Patch` or `Parts`", |text| {
        words(text).any(|word| ["lengths_in", "metadata_of"].contains(&word))
    });
}

/// Code that handled these types would have to know their sentinels.
#[test]
fn only_codecs_and_the_client_library_use_the_released_forms() {
    for (released, internal) in [("TurnRequest", "KeyRequest"), ("SplitSetting", "ModeSetting")] {
        confine(&["wire", "tools/client"], &format!("use `{internal}`"), |text| {
            words(text).any(|word| word == released)
        });
    }
}

#[test]
fn only_the_table_compares_feature_levels() {
    let table = "wire/src/level.rs";
    let is_breach = |file: &str, text: &str| {
        if file == table {
            // Without an order, the compiler rejects comparisons elsewhere.
            return text.contains("PartialOrd") || text.contains("Level(pub");
        }
        let compares = [" < ", " > ", " <= ", " >= "].iter().any(|operator| text.contains(operator));
        let is_literal =
            text.split("Level::new(").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
        is_literal
            || compares && text.to_lowercase().contains("level") && text.contains(".number()")
            || text.contains("const LEVEL_") && (text.contains(": u32") || text.contains(": Level"))
    };
    let breaches = product_code().filter(|line| is_breach(&line.file, &line.text));
    report(&Vec::from_iter(breaches.map(|line| {
        format!("{}:{}: declare a `Feature` in {table}, and ask `level.has(feature)`", line.file, line.number)
    })));
}
