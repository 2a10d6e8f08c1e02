//! Real power cuts. Three durable daemons run in a User Mode Linux guest, each on its own ext4 disk image. The guest reports
//! every acknowledgement over its serial line; the host kills it, boots it again and checks what the daemons serve.
//!
//! # Contract
//!
//! The run fails if an acknowledged write is lost, or if a control run without syncs loses none.
//!
//! # Invariants
//!
//! A cut loses the guest's page cache and whatever its kernel had not yet handed to the disk. The disk itself has no volatile
//! cache and tears no sectors: the simulator covers those.
//!
//! # Where to start
//!
//! `trial.rs`, then `checker.rs`.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod checker;
mod event;
mod guest;
mod machine;
mod trial;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use haystack_launcher::binary;
use haystack_wire::rng::Rng;
use structopt::StructOpt;

use checker::Violation;
use machine::Machine;
use trial::{Moment, Trial};

/// Cut the power of a durable cluster under load, and check that it returns with every acknowledged write. Then check that
/// daemons without syncs fail the same test
#[derive(Debug, StructOpt)]
#[structopt(name = "tests/run power-cuts --")]
struct Cli {
    /// Number of power cuts
    #[structopt(long, default_value = "4")]
    cuts: usize,
    /// Seed for the keys and the moments of the cuts [default: random]
    #[structopt(long)]
    seed: Option<u64>,
    /// The daemon to test [default: the debug build]
    #[structopt(long)]
    haystackd: Option<PathBuf>,
    /// Run as the guest, with these settings
    #[structopt(long, hidden = true)]
    guest: Option<String>,
}

fn main() -> ExitCode {
    let cli = Cli::from_args();
    if let Some(settings) = &cli.guest {
        guest::run(&serde_json::from_str(settings).unwrap());
    }
    match run(&cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("power-cuts: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<(), String> {
    let haystackd = match &cli.haystackd {
        Some(path) => path.canonicalize().map_err(|error| format!("{}: {error}", path.display()))?,
        None => binary("haystackd"),
    };
    let seed = cli.seed.unwrap_or_else(|| getrandom::u32().unwrap().into());
    let mut rng = Rng::from_u64(seed);

    println!("{}, seed {seed}", haystackd.display());
    let machine = Machine::new("durable", &haystackd, false);
    let moments = Moment::plan(cli.cuts, &mut rng);
    let summary = Trial::new(&machine, rng.fork()).run(&moments).map_err(|why| machine.explain(&why))?;
    println!("passed: {summary}");
    machine.remove_disks();

    println!("\ncontrol: the same daemon without syncs");
    let machine = Machine::new("no-sync", &haystackd, true);
    match Trial::new(&machine, rng).run(&[Moment::Load]) {
        Err(lost @ Violation::Lost { .. }) => println!("failed as it must: {lost}"),
        Err(other) => return Err(machine.explain(&format_args!("expected a lost write, but {other}"))),
        Ok(_) => return Err(machine.explain(&"daemons without syncs passed, so the test proves nothing")),
    }
    machine.remove_disks();
    Ok(())
}
