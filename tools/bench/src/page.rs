//! Measures how much open status pages reduce a cluster's throughput. Only the pages' HTTP requests are simulated,
//! since real browsers would run on other hosts.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::thread;
use std::time::Duration;

use crate::daemons::Daemons;
use crate::keys::Choice;
use crate::load::{self, Load};
use crate::process::pause;
use crate::report::machine;
use crate::turns::{self, Run, WARM_UP};

const PAGES: u32 = 10;
const DAEMONS: u32 = 3;
/// The minimum interval at which a daemon refreshes the cached status that its pages share. Each page polls every 2 s.
const REFRESH: Duration = Duration::from_millis(1700);
const KEYS: u64 = 1_000_000;

fn fetch(port: u16) -> Result<(), String> {
    let response = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).and_then(|mut stream| {
        stream.write_all(b"GET /page.json HTTP/1.1\r\n\r\n")?;
        io::read_to_string(stream)
    });
    match response.map_err(|error| format!("port {port}: {error}"))? {
        response if response.starts_with("HTTP/1.1 200") => Ok(()),
        response => Err(format!("port {port}: {response}")),
    }
}

/// Measures PUT throughput with and without open status pages. The pages are spread over the three daemons.
pub(crate) fn run(port: u16, partitions: u32, duration: Duration) -> Result<(), String> {
    let over = &*turns::catch_signals()?;
    let daemons = Daemons::with_metrics_ports(&format!("partitions = {partitions}"), port, over)?;
    daemons.fill(KEYS, Choice::Sequential, over)?;
    let puts = load::in_turns(Load { duration, ..daemons.puts("PUT", (64, 1), KEYS) }, over)?;
    // A daemon's cached status also ages while the run without pages is measured. All pages of a daemon therefore send
    // their requests together, so that they share one cached status as they would in an uninterrupted run.
    let (elapsed, sent) = (Cell::new(Duration::ZERO), Cell::new(0));
    let watched: Run<'_> = Box::new(|turn| {
        elapsed.set(elapsed.get() + turn);
        let due = (elapsed.get() * DAEMONS).div_duration_f64(REFRESH) as u32;
        let mut requests =
            (sent.replace(due)..due).flat_map(|round| (round % DAEMONS..PAGES).step_by(DAEMONS as usize));
        thread::scope(|scope| {
            let pages = scope.spawn(move || {
                pause(WARM_UP);
                requests.try_for_each(|page| fetch(port + (page % DAEMONS) as u16))
            });
            let measured = puts(turn);
            pages.join().map_err(|_| "a page panicked".to_owned())?.and(measured)
        })
    });
    let [alone, watched] = turns::exactly(turns::alternate(&[Box::new(&puts), watched], duration, over)?)?;
    println!(
        "{}\n\n| partitions | PUT, 64 clients | with {PAGES} open pages | ratio |\n|---|---|---|---|",
        machine()
    );
    let (alone, watched) = (alone.rate(), watched.rate());
    println!("| {partitions} | {:.1}k/s | {:.1}k/s | {:.3} |", alone / 1e3, watched / 1e3, watched / alone);
    Ok(())
}
