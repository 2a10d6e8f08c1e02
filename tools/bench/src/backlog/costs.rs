//! Measures how a command's cost follows the size of its key, and how long it delays that key's writers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use haystack_launcher::requests::{Client, Request};

use super::{Options, System, VALUE_BYTES};
use crate::process::{now, pause};
use crate::samples::{Samples, Unit};
use crate::turns;

/// Commands on the string `KEY`, at its middle.
const STRING_COMMANDS: [&str; 8] = [
    "SETBIT KEY BIT 1",
    "SETRANGE KEY BYTE x",
    "APPEND KEY x",
    "BITFIELD KEY INCRBY u8 BIT 1",
    "GETBIT KEY BIT",
    "GETRANGE KEY BYTE BYTE",
    "STRLEN KEY",
    "BITFIELD_RO KEY GET u8 BIT",
];
/// Each of them runs this often on each string, or for [`STRING_TIME`].
const STRING_CALLS: u32 = 500;
const STRING_TIME: Duration = Duration::from_secs(1);

/// Commands on a stream whose entries are all pending in the group `g`, in the order in which they run. The consumers `a`
/// and `b` own them in turn, and `few` owns ten. `IDS` stands for [`BATCH`] of them, and `HALF` for half their number.
const STREAM_COMMANDS: [&str; 19] = [
    "XLEN x",
    "XRANGE x - +",
    "XINFO STREAM x FULL",
    "XINFO STREAM x FULL COUNT 100000",
    "XPENDING x g",
    "XPENDING x g - + HALF",
    "XPENDING x g IDLE 3600000 - + 10 a",
    "XGROUP DELCONSUMER x g few",
    "XREADGROUP GROUP g a COUNT 10000 STREAMS x 0",
    "XAUTOCLAIM x g b 0 0 COUNT 10000",
    "XCLAIM x g a 0 IDS",
    "XACK x g IDS",
    "XGROUP SETID x g 0",
    "XREADGROUP GROUP g b COUNT 10000 STREAMS x >",
    "XGROUP DELCONSUMER x g a",
    "XTRIM x MAXLEN HALF",
    "XADD x MAXLEN 10 * f v",
    "XGROUP DESTROY x g",
    "DEL x",
];
const BATCH: u32 = 10_000;
/// A consumer gets this many consecutive entries.
const RUN: u32 = 1000;
/// The pause between the writer's requests.
const WRITE_PERIOD: Duration = Duration::from_millis(1);
/// How long the writer runs before and after each command.
const MARGIN: Duration = Duration::from_millis(50);

fn check(client: &Client, what: &str) -> Result<(), String> {
    if client.tally.failed() == 0 {
        return Ok(());
    }
    client.tally.report(what);
    Err(format!("{what} has failed"))
}

fn call(port: u16, request: &Request, what: &str) -> Result<(), String> {
    let mut client = Client::new(port);
    client.call(request);
    check(&client, what)
}

pub(super) fn strings(options: &Options, over: &AtomicBool, table: &mut Samples) -> Result<(), String> {
    for is_cluster in [false, true] {
        let system = System::start(options, is_cluster, over)?;
        for command in STRING_COMMANDS {
            let time = |bytes: usize| {
                // The appended bytes must stay within the limit on values.
                let set = Request::new(&format!("SET {bytes}")).with(1, bytes.min(VALUE_BYTES - 1000));
                call(options.port, &set, "SET")?;
                let line =
                    command.replace("KEY", &bytes.to_string()).replace("BYTE", &(bytes / 2).to_string());
                let request = Request::new(&line.replace(" BIT", &format!(" {}", 4 * bytes)));
                let mut client = Client::new(options.port);
                client.call(&request);
                let start = now();
                let calls = (0..STRING_CALLS).take_while(|_| now() < start + STRING_TIME);
                let calls = calls.map(|_| client.call(&request)).count();
                check(&client, command).map(|()| (now() - start).as_secs_f64() / calls as f64)
            };
            let ratio = time(VALUE_BYTES)? / time(1000)?;
            let name = command.split(' ').next().unwrap_or_default();
            table.add(format!("{name}: time on 16 MiB, relative to 1 kB"), system.name(), Unit::Ratio, ratio);
            turns::check(over)?;
        }
    }
    Ok(())
}

/// The longest time that an `XADD` takes while another client sends this request, in microseconds.
fn longest_write(port: u16, request: &Request, what: &str) -> Result<f64, String> {
    let is_done = &AtomicBool::new(false);
    let mut writer = Client::new(port);
    thread::scope(|scope| {
        scope.spawn(|| {
            let add = Request::new("XADD x * f v");
            while !is_done.load(Ordering::Relaxed) {
                writer.call(&add);
                pause(WRITE_PERIOD);
            }
        });
        pause(MARGIN);
        let result = call(port, request, what);
        pause(MARGIN);
        is_done.store(true, Ordering::Relaxed);
        result
    })?;
    check(&writer, "XADD").map(|()| writer.tally.longest.as_micros() as f64)
}

pub(super) fn streams(options: &Options, over: &AtomicBool, table: &mut Samples) -> Result<(), String> {
    let entries = options.entries.get().next_multiple_of(BATCH);
    let ids =
        |count: u32, step: u32| Vec::from_iter((0..count).map(|n| format!("0-{}", 1 + n * step))).join(" ");
    let half = (entries / 2).to_string();
    let mut baselines = Vec::new();
    for is_cluster in [false, true] {
        let system = System::start(options, is_cluster, over)?;
        // Spaces would divide the script into words.
        let add = format!("EVAL for\ti=1,{RUN}\tdo\tredis.call('xadd','x','0-*','f','v')end 1 x");
        let deliver = |consumer| [add.clone(), format!("XREADGROUP GROUP g {consumer} STREAMS x >")];
        let fill = ["a", "b"].into_iter().cycle().take((entries / RUN) as usize).flat_map(deliver);
        let few = format!("XCLAIM x g few 0 {}", ids(10, entries / 10));
        let mut client = Client::new(options.port);
        for line in ["XGROUP CREATE x g 0 MKSTREAM".to_owned()].into_iter().chain(fill).chain([few]) {
            client.call(&Request::new(&line));
            check(&client, "loading the stream").and_then(|()| turns::check(over))?;
        }
        for (at, command) in STREAM_COMMANDS.into_iter().enumerate() {
            let name = command.replace("HALF", &half);
            let longest =
                longest_write(options.port, &Request::new(&name.replace("IDS", &ids(BATCH, 1))), &name)?;
            let row = format!("`{}`: longest XADD", name.replace("IDS", &format!("({BATCH} IDs)")));
            table.add(&row, system.name(), Unit::Micros, longest);
            match baselines.get(at) {
                Some(baseline) => table.add(&row, "Ratio", Unit::Ratio, longest / baseline),
                None => baselines.push(longest),
            }
            turns::check(over)?;
        }
    }
    Ok(())
}
