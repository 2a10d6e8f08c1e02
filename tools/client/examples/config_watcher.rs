//! Keeps a copy of all keys under `config/`: `cargo run -p haystack-client --example config_watcher -- HOST:PORT...`
//!
//! Change a key with `haystackctl put config/colour blue`.

use std::collections::BTreeMap;
use std::error::Error;

use haystack_client::{Client, ClientError, Options};

const PREFIX: &str = "config/";

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(async {
        let client = Client::connect(Options::new(std::env::args().skip(1))).await?;
        loop {
            match follow(&client).await {
                Err(ClientError::HistoryLost) => eprintln!("fell behind; reading all keys again"),
                other => return Ok(other?),
            }
        }
    })
}

async fn follow(client: &Client) -> Result<(), ClientError> {
    // Start the watch before the listing, so that no change is missed. The watch may repeat changes that the listing
    // includes.
    let mut watch = client.watch_prefix(PREFIX).await?;
    let mut config = BTreeMap::new();
    let mut list = client.list(PREFIX);
    while let Some(entry) = list.next().await.transpose()? {
        config.insert(text(&entry.key), text(&entry.value));
    }
    println!("{config:?}");
    while let Some(event) = watch.next().await.transpose()? {
        match event.value() {
            Some(value) => config.insert(text(&event.key), text(value)),
            None => config.remove(&text(&event.key)),
        };
        println!("{config:?}");
    }
    Ok(())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
