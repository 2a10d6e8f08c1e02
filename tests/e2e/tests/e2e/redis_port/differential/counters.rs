//! HyperLogLog counters have the bytes and the estimates that Redis gives them, in both encodings.

use super::{Pair, Store, Words, encode};

fn compare(pair: &mut Pair, at: usize, commands: &str) {
    let commands: Vec<Words> =
        commands.split(';').map(|command| command.split_whitespace().map(Vec::from).collect()).collect();
    let bytes: Vec<u8> = commands.iter().flat_map(|words| encode(words)).collect();
    pair.compare(at, &commands, &bytes).unwrap_or_else(|difference| panic!("{difference:.500}"));
}

pub(super) fn counters_grow_and_merge_byte_for_byte_as_in_a_real_server(store: &Store) {
    let mut pair = Pair::start(store);
    pair.reset("2");
    let mut added = 0;
    // A counter becomes dense at about 1,650 elements. The lengths of the elements cover each tail of the hash.
    for (round, count) in [1, 5, 400, 400, 400, 400, 30, 30, 30, 30, 2000, 40_000].into_iter().enumerate() {
        let elements: String = (added..added + count).map(|n| format!("{n:0len$} ", len = n % 20)).collect();
        added += count;
        compare(
            &mut pair,
            round % 2,
            &format!("pfadd a {elements}; get a; pfadd a {elements}; pfadd b {round}"),
        );
        compare(
            &mut pair,
            1 - round % 2,
            "pfcount a b c; get a; pfcount a; get a; pfmerge c a b; get c; pfcount c",
        );
        compare(&mut pair, 0, "del d; pfmerge d b c; get d; pfdebug encoding a");
    }
    compare(&mut pair, 0, "pfdebug todense b; pfdebug todense b; get b; pfdebug getreg a; pfselftest");
}
