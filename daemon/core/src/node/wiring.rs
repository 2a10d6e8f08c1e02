//! Passes messages and outputs between the components. Only this module and its parent know them all.

mod clients;
mod outputs;
mod peers;
