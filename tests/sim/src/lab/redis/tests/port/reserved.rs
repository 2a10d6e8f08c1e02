//! A cache rule for all of database 0 spares the reserved keys that the daemons store there.

use super::caches::overflow;
use super::*;

#[test]
#[ignore = "tests/run simulations"]
fn a_popped_job_and_a_loaded_script_outlast_a_cache_in_database_0_and_the_daemons_crash() {
    let settings = Settings { is_durable: true, redelivery: Redelivery::Unread, ..Settings::single(4) };
    let store = Settings { memory_limit: Some(2 << 20), ..settings }.start();
    let [cache, worker] = &mut [0; 2].map(|daemon| store.raw(daemon));
    check(cache, "CONFIG SET maxmemory-policy allkeys-lru; SET page 1", "+OK");
    let script = cache.call(&["SCRIPT", "LOAD", "return 7"]).body;
    check(worker, "SELECT 1; RPUSH jobs job; BRPOP jobs 0", "*2 $4 jobs $3 job");
    overflow(cache, "");
    check(cache, "EXISTS page", ":0");
    store.restart_all();
    let redis = &mut store.raw(0);
    check(redis, &format!("EVALSHA {script} 0"), ":7");
    check(redis, "SELECT 1; BRPOP jobs 30", "*2 $4 jobs $3 job");
}
