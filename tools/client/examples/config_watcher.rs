//! Keeps a copy of all keys under `config/`: `cargo run -p haystack-client --example config_watcher -- HOST:PORT...`
//!
//! Change a key with `haystackctl put config/colour blue`.

use std::collections::BTreeMap;
use std::error::Error;

use haystack_client::{Client, ClientError, Options, Update, WatchOptions};

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(async {
        let client = Client::connect(Options::new(std::env::args().skip(1))).await?;
        Ok(follow(&client).await?)
    })
}

async fn follow(client: &Client) -> Result<(), ClientError> {
    let mut watch = client.watch_initial(WatchOptions::prefix("config/")).await?;
    let mut config = BTreeMap::new();
    let mut is_synced = false;
    while let Some(update) = watch.next().await.transpose()? {
        match update {
            Update::Changes(events) => {
                for event in events {
                    match event.value() {
                        Some(value) => config.insert(text(&event.key), text(value)),
                        None => config.remove(&text(&event.key)),
                    };
                }
            }
            Update::Synced => is_synced = true,
            Update::Reset => {
                config.clear();
                is_synced = false;
            }
            _ => {}
        }
        if is_synced {
            println!("{config:?}");
        }
    }
    Ok(())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
