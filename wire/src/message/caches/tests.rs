use super::*;
use crate::codec::decode_whole;
use crate::rng::Rng;

fn rules(texts: &[&str]) -> CacheRules {
    CacheRules::new(texts.iter().map(|text| text.parse().unwrap()).collect()).unwrap()
}

#[test]
fn the_longest_matching_prefix_decides() {
    let mut rng = Rng::from_u64(1);
    let text =
        |rng: &mut Rng| String::from_iter((0..rng.below(5)).map(|_| char::from(b'a' + rng.below(3) as u8)));
    for _ in 0..300 {
        let texts =
            Vec::from_iter((0..rng.below(12)).map(|_| format!("{}:{}", rng.below(3), text(&mut rng))));
        let rules = rules(&Vec::from_iter(texts.iter().map(|text| text.trim_end_matches(':'))));
        assert_eq!(decode_whole(&encode_whole(&rules), "rules"), Ok(rules.clone()));
        for _ in 0..30 {
            let database = Database::new(rng.below(3)).unwrap();
            let name = Bytes::from(text(&mut rng));
            let matches =
                |it: &CacheRule| it.scope.database == database && name.starts_with(&it.scope.prefix);
            assert_eq!(rules.position(&database.key(&name)), rules.iter().rposition(matches));
        }
    }
}

#[test]
fn a_rule_for_database_0_covers_neither_other_databases_nor_reserved_names() {
    let rules = rules(&["0", "1"]);
    let covers = |key: &str| rules.covers(key.as_bytes(), || true);
    assert!(covers("") && covers("{haystack.mine}") && covers("{haystack.db01.fa}k"));
    for key in [
        "{haystack.db02.ab}k",
        "{haystack}.script.1",
        "{haystack.claims.a}k",
        "{haystack.db01.fa}{haystack.draft.",
    ] {
        assert!(!covers(key), "{key}");
    }
}

#[test]
fn rules_are_read_as_they_are_printed() {
    for (text, printed) in [
        ("1", "1=allkeys-lru"),
        ("db15=Volatile_LFU", "15=volatile-lfu"),
        ("0:a,b c", "0:a,b c=allkeys-lru"),
        ("0::1:", "0::1:=allkeys-lru"),
        ("0:a=b=volatile-lru", "0:a=b=volatile-lru"),
    ] {
        let rule: CacheRule = text.parse().unwrap();
        assert_eq!(rule.to_string(), printed);
        assert_eq!(printed.parse(), Ok(rule));
    }
}

#[test]
fn an_invalid_rule_gets_its_remedy() {
    for (text, remedy) in [
        ("", "0 to 15"),
        ("16", "0 to 15"),
        ("cache:", "0 to 15"),
        ("0:cache:*", "omit the `*`"),
        ("0:{haystack.db01", "reserved"),
        ("1=volatile-ttl", "use `volatile-lru`"),
        ("1=noeviction", "needs no rule"),
        ("0:", "prefix is empty"),
        ("0: =volatile-lru", "prefix is empty"),
        ("1,2", "each rule separately"),
        ("0:page:,1", "each rule separately"),
        ("0:a=volatile-lru; db1:b=allkeys-lru", "each rule separately"),
        ("2:volatile-lru", "a policy `=`"),
        ("1:lru", "a policy `=`"),
        ("0:page:noeviction", "a policy `=`"),
        ("0:page: = volatile-lru", "around the prefix"),
        ("0:page:\r", "around the prefix"),
        ("0:'page:'", "around the prefix"),
        ("1=lru", "use `allkeys-lru`"),
    ] {
        let problem = text.parse::<CacheRule>().unwrap_err();
        assert!(problem.contains(remedy), "{problem}");
    }
    let both = ["1", "1=volatile-lru"].map(|text| text.parse().unwrap());
    assert!(CacheRules::new(both.into()).unwrap_err().contains("two policies"));
}
