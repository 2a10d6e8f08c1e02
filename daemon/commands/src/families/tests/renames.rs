//! Strings that are renamed without being read.

use super::*;

/// `#` and `@` are two keys.
const COMMANDS: &str = "\
    rename # @; rename # @; renamenx # @; copy # @ replace; del #; set # 12345; set # 678 get; get #; mget # @; getdel #; getex #; \
    getset # 901; incr #; incrbyfloat # 1; delifeq # 12345; set # 234 ifeq 678; append # 567; setrange # 2 8; getrange # 1 2; \
    strlen #; getbit # 7; bitcount #; bitop or # # @; expire # 9; pfcount #; sadd # 123; scard #; type #";

#[test]
fn random_batches_have_the_same_effects_whether_renames_move_or_copy() {
    let templates = Vec::from_iter(COMMANDS.split("; "));
    for seed in 0..scaled(100) {
        let mut rng = Rng::from_u64(seed);
        let mut servers = [true, false].map(|allows_moves| {
            let mut server = Server::default();
            server.limits.allows_moves = allows_moves;
            server
        });
        for _ in 0..30 {
            let count = 1 + rng.below(6);
            let draw = |_| {
                let [key, other] = [(); 2].map(|()| rng.below(3).to_string());
                templates[rng.below(templates.len() as u64) as usize].replace('#', &key).replace('@', &other)
            };
            for commands in [(0..count).map(draw).collect(), vec!["mget 0 1 2".to_owned()]] {
                let [moved, copied] = servers.each_mut().map(|server| server.run(&commands).0);
                assert_eq!(moved, copied, "seed {seed}: {commands:?}");
            }
        }
    }
}
