//! Suggestions for misspelled names.

/// Returns the entry of `known` closest to `word`, if it is similar enough.
pub fn near_match<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // 0.66 accepts one typo in a word of three letters and two in longer ones, but not a different word.
    let scored = known.into_iter().map(|known| (strsim::normalized_damerau_levenshtein(word, known), known));
    scored.filter(|(score, _)| *score >= 0.66).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, known)| known)
}

/// Formats [`near_match`] as a suffix for an error message; empty if there is no match.
pub fn did_you_mean<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    near_match(word, known).map_or_else(String::new, |near| format!(". Did you mean `{near}`?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_matches_but_unrelated_word_does_not() {
        let known = ["status", "members", "events"];
        assert_eq!(near_match("statsu", known), Some("status"));
        assert_eq!(near_match("event", known), Some("events"));
        assert_eq!(near_match("go", known), None);
        assert_eq!(near_match("gte", ["get", "put"]), Some("get"));
        assert_eq!(did_you_mean("member", known), ". Did you mean `members`?");
        assert_eq!(did_you_mean("x", known), "");
    }
}
