//! Architecture tests: allowed dependencies, and what protocol code must not use.
//! See `docs/internals/architecture.md`.
