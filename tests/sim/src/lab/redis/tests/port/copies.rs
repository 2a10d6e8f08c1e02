//! `WAIT` and `WAITAOF` count the copies that an acknowledged write certainly has.

use super::*;

#[test]
fn waitaof_counts_the_disks_of_a_majority_also_in_transactions_and_scripts() {
    for (daemons, is_durable, disks, followers) in
        [(3, true, "*2 :1 :1", ":1"), (1, true, "*2 :1 :0", ":0"), (3, false, "*2 :0 :0", ":1")]
    {
        let store = Settings { daemons, replicas: daemons as u32, is_durable, ..Settings::single(1) }.start();
        let redis = &mut store.raw(0);
        check(redis, "SET k v; WAITAOF 0 5 0", disks);
        check(redis, "MULTI; SET k w; WAITAOF 0 1 0; EXEC", &format!("*2 +OK {disks}"));
        check(redis, "EVAL return(redis.call('waitaof',0,1,0)) 0", disks);
        check(redis, "WAIT 5 0", followers);
        check(redis, "EVAL return(redis.call('wait',1,0)) 0", followers);
        let refusal = "-ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";
        check(redis, "WAITAOF 1 0 0", if is_durable { disks } else { refusal });
    }
}

#[test]
fn waitaof_has_the_errors_of_valkey() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    for (arguments, error) in [
        ("0 0", "wrong number of arguments for 'waitaof' command"),
        ("x 0 0", "value is not an integer or out of range"),
        ("2 0 0", "value is out of range, value must between 0 and 1"),
        ("0 -1 0", "value is out of range, must be positive"),
        ("0 x 0", "value is out of range, must be positive"),
        ("0 0 -1", "timeout is negative"),
        ("0 0 x", "timeout is not an integer or out of range"),
        ("0 0 9223372036854775807", "timeout is out of range"),
    ] {
        check(redis, &format!("WAITAOF {arguments}"), &format!("-ERR {error}"));
    }
}
