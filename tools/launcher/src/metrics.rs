//! Scrapes and parses a daemon's Prometheus metrics.

use std::io::{Read, Write};
use std::net::TcpStream;

/// Sends an HTTP GET, and returns the status code and body.
pub fn get(addr: &str, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nAccept: */*\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// The sum of a metric over all its series whose labels contain `label`.
pub fn value(page: &str, name: &str, label: &str) -> f64 {
    let series = page.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    let mine =
        series.filter(|(labels, _)| (labels.is_empty() || labels.starts_with('{')) && labels.contains(label));
    mine.map(|(_, value)| value.parse::<f64>().unwrap()).sum()
}
