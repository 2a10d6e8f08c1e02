//! Expiry, counters, transactions, prefixes, watches and locks, through the client library against real daemons.

mod api;
mod examples;
mod faults;
mod handle;
mod long_values;
mod rights;

use std::time::Duration;

use haystack_client::{BlockingClient, BlockingWatch, EventKind};
use haystack_e2e::{Cluster, binary, metrics, poll, ports, text};

/// The timeout of calls that must succeed.
const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// One daemon with four partitions and a cluster key.
struct Node {
    cluster: Cluster,
    metrics: String,
}

impl Node {
    fn start() -> Self {
        let metrics = ports::address();
        let flags = ["--partitions", "4", "--replicas", "1", "--durable=false", "--metrics", &metrics];
        Self { cluster: Cluster::bootstrap_keyed(binary("haystackd"), 1, &flags), metrics }
    }

    fn connect(&self) -> BlockingClient {
        BlockingClient::connect(self.cluster.client().timeout(TIMEOUT)).unwrap()
    }

    fn metric(&self, name: &str) -> f64 {
        let page = metrics::get(&self.metrics, "/metrics").1;
        assert!(page.contains(name), "there is no metric {name}");
        metrics::value(&page, name, "")
    }

    fn until_metric(&self, name: &str, wanted: impl Fn(f64) -> bool) {
        poll(name, || wanted(self.metric(name)).then_some(()));
    }
}

/// The key and kind of a watch's next event.
fn next(watch: &mut BlockingWatch) -> (String, EventKind) {
    let event = watch.next_timeout(TIMEOUT).unwrap().expect("no event arrived");
    (text(&event.key), event.kind)
}

fn value(client: &BlockingClient, key: &str) -> Option<String> {
    client.get(key).unwrap().map(|found| text(&found.value))
}
