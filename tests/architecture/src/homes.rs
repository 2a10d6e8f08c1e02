//! Rules that keep a subject in one place.

use crate::workspace::{Line, is_under, product_code, report, root};

/// Reports each line of product code below `dir` that `is_match` accepts, unless it lies in one of the `homes`.
fn confine(dir: &str, homes: &[&str], remedy: &str, is_match: impl Fn(&str) -> bool) {
    let found = product_code().filter(|line| line.file.starts_with(dir) && is_match(&line.text));
    let (inside, outside): (Vec<&Line>, Vec<&Line>) =
        found.partition(|line| is_under(line.file.trim_end_matches(".rs"), homes));
    assert!(!inside.is_empty(), "the rule matches nothing in {homes:?}, so it is outdated");
    report(&Vec::from_iter(outside.iter().map(|line| format!("{}:{}: {remedy}", line.file, line.number))));
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn only_codecs_name_a_sentinel() {
    let codecs = ["wire/src/message/previous", "wire/src/message/inspection", "wire/src/message/memory"];
    let remedy = "use the variant that the codec decodes this into";
    for sentinel in
        ["HOLD_RENEWABLE", "PROGRESS_INQUIRY", "PIN_SKIP", "DATES_TAG", "::PASSWORDS ", "GroupId(u32::MAX"]
    {
        confine("", &codecs, remedy, |text| {
            format!("{} ", text.replace(['.', ',', ')', ';'], " ")).contains(sentinel)
        });
    }
    confine("", &["wire/src/message/metadata", "wire/src/message/patch"], "use `Parts`", |text| {
        words(text).any(|word| ["len_in", "metadata_of"].contains(&word))
    });
}

/// Code that handled these types would have to know their sentinels.
#[test]
fn only_codecs_and_the_client_library_use_the_released_forms() {
    confine("", &["wire", "tools/client"], "use `ModeSetting`", |text| {
        words(text).any(|word| word == "SplitSetting")
    });
    confine("", &["wire", "tools"], "use `Request`", |text| {
        text.contains("haystack_client") && words(text).any(|word| word == "Operation")
    });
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

/// A gate needs a `Feature`, so no code can serve only the programs before the previous release.
#[test]
fn no_feature_is_gated_at_or_below_the_previous_releases_level() {
    let lines =
        || product_code().filter(|line| line.file == "wire/src/level.rs").map(|line| line.text.trim());
    let oldest =
        lines().find_map(|text| text.strip_prefix("pub const OLDEST: Self = Self(")?.strip_suffix(");"));
    let releases = std::fs::read_to_string(root().join("tests/releases")).unwrap();
    let released = releases.split_whitespace().last();
    assert_eq!(oldest, released, "`Level::OLDEST` must be the level of the last line of tests/releases");

    let oldest: u32 = oldest.unwrap().parse().unwrap();
    let gated = Vec::from_iter(lines().filter_map(|text| text.strip_suffix(" => {")?.parse::<u32>().ok()));
    assert!(
        lines().any(|text| text.starts_with("levels! {")),
        "the rule finds no table of levels, so it is outdated"
    );
    let stale = gated.iter().filter(|level| **level <= oldest);
    report(&Vec::from_iter(
        stale.map(|level| {
            format!("delete the features of level {level}, and the code that runs without them")
        }),
    ));

    // Nor can another name stand for an old level.
    let named = lines().filter(|text| text.contains("const ") && text.contains(": Self = Self("));
    let names =
        Vec::from_iter(named.filter_map(|text| words(text).skip_while(|word| *word != "const").nth(1)));
    assert_eq!(
        names,
        ["LATEST", "FIRST", "OLDEST", "RESERVING"],
        "declare a `Feature` instead of a level's name"
    );
    confine("", &["wire/src/level"], "declare a `Feature`, and ask `level.has(feature)`", |text| {
        ["Level::FIRST", "Self::FIRST", "OLDEST.previous()"].iter().any(|name| text.contains(name))
    });
}

#[test]
fn only_the_gateway_and_its_dispatch_change_all_shared_state() {
    let gateway = "daemon/resp/src/connections/gateway";
    let dispatch = "daemon/resp/src/connections/dispatch";
    let remedy = "pass a subject only the state that it needs, and let the dispatch apply its decision";
    confine("daemon/resp", &[gateway, dispatch], remedy, |text| text.contains("mut Shared"));
    // A method of either type could reach the state of every subject.
    let owners =
        [gateway, dispatch, "daemon/resp/src/connections/connection", "daemon/resp/src/connections/shared"];
    confine("daemon/resp", &owners, remedy, |text| ["impl Connection {", "impl Shared {"].contains(&text));
}

#[test]
fn copies_have_one_writer() {
    confine("tools/copy", &["tools/copy/src/writer"], "write through `writer`", |text| {
        text.contains("Fate::of")
    });
}

#[test]
fn json_output_has_types() {
    let remedy = "declare a type that derives `Serialize` and `JsonSchema`, so that the reference lists it";
    let is_untyped = |text: &str| text.contains("json!(");
    // Requests to Kubernetes, escaped keys in text output and the status page's private document are no `--json` output.
    confine("tools", &["tools/ctl/src/commands/kubernetes/api", "tools/copy/src/lines"], remedy, is_untyped);
    confine("daemon/status", &["daemon/status/src/overview"], remedy, is_untyped);
}
