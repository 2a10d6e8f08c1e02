//! The `haystackd` process: its command line, signals, exit statuses and host environment.

mod dev;
mod environment;
mod host;
mod run;
mod stalls;
