use super::*;

#[test]
#[ignore = "tests/run simulations"]
fn a_reinstalled_initial_member_founds_nothing_and_brings_back_no_secret() {
    hosts_that_are_reinstalled_from_saved_bundles(0, Mutations::none()).unwrap();
}

#[test]
#[ignore = "tests/run simulations"]
fn no_reinstallation_founds_a_cluster_or_brings_back_a_secret() {
    for seed in 8..72 {
        let result = hosts_that_are_reinstalled_from_saved_bundles(seed, Mutations::none());
        result.unwrap_or_else(|violation| panic!("seed {seed}: {violation:?}"));
    }
}
