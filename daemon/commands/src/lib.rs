//! The Redis protocol and commands, without I/O.
