//! The patterns of `KEYS`, `SCAN` and `CONFIG GET`. They match bytes, and no pattern is invalid.

/// Whether the pattern matches all of the text.
pub fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Only the last star is ever retried, which keeps the time quadratic.
    let mut retry: Option<(&[u8], &[u8])> = None;
    while let [byte, rest @ ..] = text {
        if let [b'*', tail @ ..] = pattern {
            if tail.is_empty() {
                return true;
            }
            pattern = tail;
            retry = Some((tail, text));
        } else if let Some(tail) = match_one(pattern, *byte) {
            pattern = tail;
            text = rest;
        } else if let Some((tail, [_, skipped @ ..])) = retry {
            pattern = tail;
            text = skipped;
            retry = Some((tail, skipped));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// The rest of the pattern, if its first element matches the byte.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut class) = match pattern {
        [] => return None,
        [b'?', tail @ ..] => return Some(tail),
        [b'[', b'^', tail @ ..] => (true, tail),
        [b'[', tail @ ..] => (false, tail),
        [b'\\', literal, tail @ ..] | [literal, tail @ ..] => return (*literal == byte).then_some(tail),
    };
    let mut is_listed = false;
    loop {
        let (first, last, tail) = match class {
            [b'\\', one, tail @ ..] => (one, one, tail),
            [b']', tail @ ..] | tail @ [] => return (is_listed != is_negated).then_some(tail),
            [first, b'-', last, tail @ ..] => (first.min(last), first.max(last), tail),
            [one, tail @ ..] => (one, one, tail),
        };
        is_listed |= (*first..=*last).contains(&byte);
        class = tail;
    }
}

/// The literal prefix that all matches of the pattern share.
pub fn prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', literal, tail @ ..] | [literal, tail @ ..] => {
                prefix.push(*literal);
                pattern = tail;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_do_in_redis() {
        for (pattern, yes, no) in [
            ("h?llo", "hallo", "hllo"),
            ("h*l*o", "hllolo", "hllol"),
            ("h[ae]llo", "hello", "hillo"),
            ("h[^e]llo", "hallo", "hello"),
            ("h[c-a]", "hb", "hd"),
            ("a\\*b*", "a*bc", "axbc"),
            ("a[\\]]", "a]", "a\\"),
            ("a[bc", "ac", "a["),
            ("a\\", "a\\", "a"),
            ("", "", "a"),
        ] {
            let pattern = pattern.as_bytes();
            let yes = yes.as_bytes();
            assert!(matches(pattern, yes) && !matches(pattern, no.as_bytes()), "{yes:?}");
            assert!(yes.starts_with(&prefix(pattern)));
        }
        assert_eq!(prefix(b"a\\*b*"), b"a*b");
        assert!(!matches(&[b"a*".repeat(100), b"b".to_vec()].concat(), &[b'a'; 1000]));
    }
}
