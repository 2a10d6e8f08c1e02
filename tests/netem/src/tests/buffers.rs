//! Bursts of long values, with the kernel's default limits on socket buffers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Barrier;
use std::thread;

use haystack_client::Connection;
use haystack_launcher::{Cluster, poll, ports};

use super::isolated;
use crate::network::run;

const CONNECTIONS: usize = 50;
const WRITES: usize = 4;

fn concurrently(run: impl Fn(usize) + Sync) {
    let run = &run;
    thread::scope(|scope| (0..CONNECTIONS).for_each(|number| drop(scope.spawn(move || run(number)))));
}

#[test]
#[ignore = "tests/run deadlines: tests the default deadlines; needs user namespaces and iproute2"]
fn fifty_connections_write_100_kb_values_without_an_error() {
    isolated(|| {
        run("ip", &["link", "set", "lo", "up"], "");
        let mut cluster = Cluster::unstarted(3, &["--partitions=4"]);
        cluster.set_timing(haystack_e2e::Timing::Default);
        let port = ports::address();
        cluster.add_flags("n1", &["--resp", &port]);
        cluster.start_all();
        cluster.until_logged("n1", "socket buffers are small");
        let port = &port;
        let value = &"v".repeat(100_000);
        let write = move |number: usize| {
            let mut stream = BufReader::new(poll("the Redis port", || TcpStream::connect(port).ok()));
            let command = format!("*3\r\n$3\r\nSET\r\n$3\r\n{number:03}\r\n${}\r\n{value}\r\n", value.len());
            for _ in 0..WRITES {
                stream.get_mut().write_all(command.as_bytes()).unwrap();
                let mut reply = String::new();
                stream.read_line(&mut reply).unwrap();
                assert_eq!(reply, "+OK\r\n");
            }
        };
        concurrently(write);

        // Each native connection has a socket and a congestion window of its own, so their bursts add up.
        let options = cluster.client();
        let connected = Barrier::new(CONNECTIONS);
        concurrently(|number| {
            let connection = Connection::connect(options.clone());
            connected.wait();
            let mut connection = connection.unwrap();
            for _ in 0..WRITES {
                connection.put(number.to_string(), value).unwrap();
            }
        });
    });
}
