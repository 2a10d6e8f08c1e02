//! Copies data into and out of a cluster.
