//! Commands on one connection to a Redis gateway. Its scripts run on the same thread.

use std::net::SocketAddr;
use std::rc::Rc;

use haystack_client::core::{Client, Config as ClientConfig};
use haystack_resp::script::Supply;
use haystack_resp::{Config, ConnectionId, Gateway, Pool, Port};
use haystack_script::Interpreter;
use haystack_wire::Instant;
use haystack_wire::rng::Rng;

use super::Caller;

/// The wall clock, which no workload depends on.
const UNIX_MS: u64 = 1_800_000_000_000;
const KEY: &str = "KEY";
const VALUE: &str = "VALUE";

/// The commands of one operation.
pub(super) struct Workload {
    name: &'static str,
    commands: &'static [&'static [&'static str]],
    /// The number of lines in their replies.
    reply_lines: usize,
}

const WORKLOADS: &[Workload] = &[
    Workload { name: "set", commands: &[&["SET", KEY, VALUE]], reply_lines: 1 },
    Workload { name: "set-ex", commands: &[&["SET", KEY, VALUE, "EX", "3600"]], reply_lines: 1 },
    Workload { name: "hset", commands: &[&["HSET", KEY, "field", VALUE]], reply_lines: 1 },
    Workload {
        name: "multi",
        commands: &[&["MULTI"], &["INCR", KEY], &["EXPIRE", KEY, "60"], &["EXEC"]],
        reply_lines: 6,
    },
    Workload {
        name: "script",
        commands: &[&["EVAL", "return redis.call('INCR', KEYS[1])", "1", KEY]],
        reply_lines: 1,
    },
];

pub(super) fn workload(name: &str) -> Result<&'static Workload, String> {
    WORKLOADS.iter().find(|it| it.name == name).ok_or_else(|| {
        format!("choose one of {}", Vec::from_iter(WORKLOADS.iter().map(|it| it.name)).join(", "))
    })
}

pub(super) struct Connection {
    gateway: Gateway,
    id: ConnectionId,
    interpreter: Interpreter,
    workload: &'static Workload,
    value: Vec<u8>,
    /// The commands since the last turn, which arrive together as a pipeline does.
    input: Vec<u8>,
    /// The lines of an incomplete reply.
    lines: usize,
}

impl Connection {
    pub(super) fn new(
        nodes: Vec<SocketAddr>,
        workload: &'static Workload,
        value: Vec<u8>,
        rng: Rng,
    ) -> Result<Self, String> {
        let address = nodes[0];
        let config = Config { withdraws: true, ..Config::default() };
        let gateway = Gateway::in_pool(Pool::new(1), 0, config, ClientConfig::new(nodes), Instant::ZERO, rng);
        let mut gateway = gateway.map_err(|error| error.to_string())?;
        let id = gateway.handle_connect(Port::Standalone, address, address);
        let id = id.map_err(|reply| String::from_utf8_lossy(reply).into_owned())?;
        // The scripts declare their keys, so they demand no data.
        let interpreter =
            Interpreter::new(Rc::new(|_| Supply::default())).map_err(|error| format!("{error:?}"))?;
        Ok(Self { gateway, id, interpreter, workload, value, input: Vec::new(), lines: 0 })
    }

    fn run_scripts(&mut self, now: Instant) {
        while let Some((id, batch)) = self.gateway.poll_scripts() {
            let outcomes = batch.run(|call| Some(self.interpreter.run(call)));
            self.gateway.handle_scripts(now, id, Ok(outcomes));
        }
    }

    fn read_replies(&mut self) -> Result<(), String> {
        while let output @ [_, ..] = self.gateway.output(self.id) {
            // No other reply of the workloads has a minus sign.
            if output.contains(&b'-') {
                return Err(String::from_utf8_lossy(output).into_owned());
            }
            self.lines += output.iter().filter(|byte| **byte == b'\n').count();
            self.gateway.handle_sent(self.id, output.len());
        }
        Ok(())
    }
}

impl Caller for Connection {
    fn client(&mut self) -> &mut Client {
        self.gateway.client()
    }

    fn begin(&mut self, _now: Instant, key: &[u8]) -> Result<(), String> {
        for words in self.workload.commands {
            let mut command = redis::Cmd::new();
            for word in *words {
                command.arg(match *word {
                    KEY => key,
                    VALUE => &self.value[..],
                    word => word.as_bytes(),
                });
            }
            command.write_packed_command(&mut self.input);
        }
        Ok(())
    }

    fn run(&mut self, now: Instant) -> Result<usize, String> {
        if !self.input.is_empty() {
            self.gateway.handle_input(self.id, &self.input);
            self.input.clear();
        }
        self.gateway.run(now, UNIX_MS);
        self.run_scripts(now);
        while self.gateway.poll_ready().is_some() {
            self.read_replies()?;
        }
        let done = self.lines / self.workload.reply_lines;
        self.lines %= self.workload.reply_lines;
        Ok(done)
    }
}
