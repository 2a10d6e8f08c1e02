//! The list of all comparisons. Each is a test with a cluster of its own, and also runs on the used cluster.

use super::Store;

/// A comparison and its name. It deletes all keys, and must leave the cluster fit for the next one.
pub(crate) type Comparison = (&'static str, fn(&Store));

macro_rules! comparisons {
    ($([$($module:ident::)*] $name:ident,)*) => {
        pub(crate) const ALL: &[Comparison] = &[$((stringify!($name), super::$($module::)*$name)),*];

        $(
            #[test]
            #[ignore = "tests/run e2e: needs redis-server and Valkey 9"]
            fn $name() {
                super::$($module::)*$name(&Store::start(&[]));
            }
        )*
    };
}

comparisons! {
    [] random_commands_get_the_replies_of_a_real_server,
    [] chosen_commands_and_scripts_get_the_replies_of_a_real_server,
    [collections::] random_commands_on_collections_get_the_replies_of_a_real_server,
    [collections::] random_commands_on_streams_get_the_replies_of_a_real_server,
    [collections::] every_command_treats_a_key_of_every_type_as_a_real_server_does,
    [counters::] counters_grow_and_merge_byte_for_byte_as_in_a_real_server,
    [field_expiry::] random_commands_on_deadlines_of_fields_get_the_replies_of_valkey,
    [field_expiry::] commands_on_deadlines_of_fields_have_the_notifications_of_valkey,
    [inspection::] questions_about_users_clients_and_idle_keys_get_the_replies_of_valkey,
    [long_strings::] parts_of_long_strings_are_as_in_a_real_server,
    [pubsub::] subscribers_and_publishers_get_the_replies_of_a_real_server,
    [subsequences::] random_strings_have_the_subsequences_and_matches_of_valkey,
    [subsequences::] the_largest_strings_are_those_of_valkey,
    [valkey::] random_geospatial_and_newer_commands_get_the_replies_of_valkey,
    [valkey::] geospatial_and_newer_commands_have_the_keys_and_notifications_of_valkey,
    [valkey::functions::] random_functions_get_the_replies_of_valkey,
    [watches::] watch_notices_changes_that_are_undone,
}
