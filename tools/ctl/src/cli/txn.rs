//! Arguments of `txn`.

use structopt::StructOpt;

use super::Db;

/// The input format, for `--help`. A test runs the example.
pub(crate) const TXN_HELP: &str = r#"EXAMPLE:
    echo '{
      "conditions": [
        {"key": "alice", "at_least": 10},
        {"key": "transfer/7", "exists": false}
      ],
      "then": [
        {"op": "incr", "key": "alice", "by": -10},
        {"op": "incr", "key": "bob", "by": 10},
        {"op": "put", "key": "transfer/7", "value": "done", "ttl": "24h"}
      ],
      "else": [
        {"op": "get", "key": "alice"}
      ]
    }' | haystackctl txn

INPUT:
    conditions  Also `if`. Each has `key` and tests: `exists` or `absent` (true or false), `value`, `version`,
                `at_least` or `at_most` (an absent key counts as 0; both are false for a value that is not a number)
    then, else  Operations. Each has `op` and `key`: get, put (`value`, optional `ttl`), delete,
                incr (optional `by`), ttl, expire (`ttl`) or persist. Each sees the earlier ones
    key_b64, value_b64  Binary data in base64, instead of `key` and `value`
    ttl_ms      A number of milliseconds, instead of `ttl`
    Each list is optional. As in etcd, the lists may also be named `compare`, `success` and `failure`

OUTPUT:
    standard output  One line for each get, incr and ttl: the key, a tab and the result, as in a dump. For a
                     missing key, a JSON object with `key` and "found":false
    exit status      0 if all conditions held and `then` ran; 1 if `else` ran, and its writes were applied"#;

/// Arguments of `txn`.
#[derive(Debug, StructOpt)]
#[structopt(usage = "haystackctl txn [OPTIONS] < FILE", after_help = TXN_HELP)]
pub(crate) struct Txn {
    #[structopt(flatten)]
    pub(crate) db: Db,
}
