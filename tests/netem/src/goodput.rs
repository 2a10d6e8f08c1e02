//! Compares the goodput of a perfect link and of TCP on a lossy path with high latency.

use std::process::{Command, Stdio};

use haystack_launcher::{binary, json, netns, text};

use crate::network::Network;

/// Rates of loss, in percent, each way.
const LOSSES: [u32; 4] = [0, 1, 5, 20];
/// The link rate in Mbit/s, low enough for one CPU to saturate, and the round-trip time in milliseconds.
const RATE: u32 = 20;
const ROUND_TRIP: u32 = 50;
/// The size of a full packet, in bytes.
const PACKET: u32 = 1250;
/// The duration of each measurement.
const SECONDS: &str = "15";
const SENDER: &str = "n1";
const RECEIVER: &str = "n2";

/// Builds a command that runs on `host` and is killed when this process exits.
fn on(host: &str, program: &str) -> Command {
    let mut command = netns::command(host, program);
    command.stdout(Stdio::piped());
    command
}

/// Mbit/s that TCP delivers.
fn tcp(to: &str, congestion: &str) -> f64 {
    let mut server = on(RECEIVER, "iperf3").args(["-s", "-1"]).spawn().unwrap();
    let client = loop {
        let mut client = on(SENDER, "iperf3");
        let output = client.args(["-J", "-c", to, "-t", SECONDS, "-C", congestion]).output().unwrap();
        // The server may not listen yet.
        if !text(&output.stdout).contains("Connection refused") {
            break output;
        }
    };
    server.kill().unwrap();
    server.wait().unwrap();
    let report = json(&client);
    let rate = report["end"]["sum_received"]["bits_per_second"].as_f64();
    rate.unwrap_or_else(|| panic!("iperf3 failed; `modprobe tcp_{congestion}` may help: {report}")) / 1e6
}

/// Mbit/s that our link delivers.
fn ours(to: &str) -> f64 {
    let bench = binary("haystack-bench").display().to_string();
    let receiver = on(RECEIVER, &bench).args(["stream", "--duration", SECONDS]).spawn().unwrap();
    let to = format!("{to}:7480");
    let mut sender = on(SENDER, &bench).args(["stream", "--to", &to, "--duration", SECONDS]).spawn().unwrap();
    let counted = text(&receiver.wait_with_output().unwrap().stdout);
    sender.kill().unwrap();
    sender.wait().unwrap();
    counted.trim().parse().unwrap_or_else(|error| panic!("haystack-bench stream: `{counted}`: {error}"))
}

/// Creates hosts inside this process's namespaces, measures the goodput between them, and prints a table.
pub(crate) fn measure() {
    let mut network = Network::new(2);
    network.send_single_packets();
    let to = network.address(RECEIVER).to_string();
    println!("goodput at {RATE} Mbit/s, {ROUND_TRIP} ms, a queue of as much as is on its way, in Mbit/s:\n");
    println!("| loss, each way | TCP CUBIC | TCP BBR | ours | ours to CUBIC | ours to BBR |");
    println!("|---|---|---|---|---|---|");
    for loss in LOSSES {
        // Size the queue for one round trip of packets, plus half a round trip because netem's limit also counts
        // packets in flight.
        let limit = RATE * ROUND_TRIP * 125 * 3 / 2 / PACKET;
        let netem = format!("delay {}ms rate {RATE}mbit loss random {loss}% limit {limit}", ROUND_TRIP / 2);
        network.shape_sent(SENDER, &netem);
        network.shape_sent(RECEIVER, &netem);
        let cubic = tcp(&to, "cubic");
        let bbr = tcp(&to, "bbr");
        let ours = ours(&to);
        println!(
            "| {loss} % | {cubic:.2} | {bbr:.2} | {ours:.2} | {:.2} | {:.2} |",
            ours / cubic,
            ours / bbr
        );
    }
    println!();
}
