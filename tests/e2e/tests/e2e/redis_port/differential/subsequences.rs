//! `LCS` on random strings, compared with Valkey 9.

use haystack_wire::rng::Rng;

use super::super::raw::Frame;
use super::collections::{Grammar, compare, transaction, words};
use super::{Pair, Store, Words, seeds, valkey};

/// In the format of templates.txt.
const TEMPLATES: &str = "\
@S = s1,s2,s3,{s1}4
@K = @S,list,none
MIN = -1,0,1,2,3,7
OPTION = len,IDX,withmatchlen,minmatchlen MIN,minmatchlen
V = a,ab,12,EMPTY,LONG
lcs @S @S; lcs @S @S LEN; lcs @S @S idx; lcs @S @S idx MINMATCHLEN MIN WITHMATCHLEN; lcs @K @K OPTION OPTION OPTION
!append @S V";

/// A random string, or a slightly changed copy of another. Few letters give many equally long subsequences.
fn string(rng: &mut Rng, letters: u64, other: &[u8]) -> Vec<u8> {
    let letter = |rng: &mut Rng| rng.below(letters) as u8;
    if rng.chance(0.3) {
        let kept = other.iter().filter_map(|byte| match rng.below(20) {
            0 => None,
            1 => Some(letter(rng)),
            _ => Some(*byte),
        });
        return kept.collect();
    }
    // The longest are first read without their contents.
    let len = [rng.below(10), 62 + rng.below(5), rng.below(300), 17_000][rng.below(31) as usize / 10];
    (0..len).map(|_| letter(rng)).collect()
}

/// Sorts the fields of a map that has passed through a Lua table, which keeps no order.
fn normalize(command: &Words, frame: &mut Frame) {
    valkey::normalize(command, frame);
    if command.get(1).is_some_and(|script| script.starts_with(b"redis.setresp(3)")) {
        frame.items.as_chunks_mut::<2>().0.sort();
    }
}

fn run(seed: u64, pair: &mut Pair) -> Result<(), String> {
    let mut grammar = Grammar::new(seed, TEMPLATES);
    let mut value = Vec::new();
    compare(pair, 0, &[words("rpush list a")])?;
    for _ in 0..12 {
        let mut fill = words("mset");
        for key in words("s1 s2 s3 {s1}4") {
            value = string(&mut grammar.random.rng, [2, 4, 256][seed as usize % 3], &value);
            fill.extend([key, value.clone()]);
        }
        compare(pair, 0, &[fill])?;
        compare(pair, 1, &grammar.commands(&[]))?;
        compare(pair, 0, &transaction(grammar.commands(&[])))?;
    }
    Ok(())
}

pub(super) fn random_strings_have_the_subsequences_and_matches_of_valkey(store: &Store) {
    let mut pair = valkey::start(store);
    pair.normalize = normalize;
    let mut differences = Vec::new();
    for seed in seeds(12) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        differences.extend(run(seed, &mut pair).err().map(|difference| format!("seed {seed}, {difference}")));
    }
    println!("compared {} commands", pair.compared);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

pub(super) fn the_largest_strings_are_those_of_valkey(store: &Store) {
    let mut pair = valkey::start(store);
    pair.reset("3");
    let script = "eval return(redis.pcall(unpack(ARGV))) 0 lcs a b idx";
    let calls = ["setrange a 16382 x", "setrange b 8190 x", script, "append b x", "lcs a b len", script];
    compare(&mut pair, 0, &calls.map(words)).unwrap();
}
