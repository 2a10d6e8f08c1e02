//! Arguments of `authority`.

use structopt::StructOpt;

use super::init::Bundle;

/// Replace the cluster's certificate authority (CA)
#[derive(Debug, StructOpt)]
pub(crate) enum AuthorityCommand {
    /// Create a new CA, and list both in ca.crt (step 1 of 3). Run all steps on one host, whose bundle updates the others
    Add(Bundle),
    /// Issue certificates from the new CA (step 2 of 3). Every application must already trust it
    Use(Bundle),
    /// Remove the old CA from ca.crt (step 3 of 3)
    Retire(Bundle),
}
