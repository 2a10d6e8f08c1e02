//! Sends pipelines of Redis commands on several connections, from one thread.

use std::net::SocketAddr;
use std::time::Duration;

use redis::io::tcp::TcpSettings;
use redis::{Connection, IntoConnectionInfo as _, RedisResult};

/// The timeout of each read and write.
const PATIENCE: Duration = Duration::from_secs(120);

/// Opens a connection whose reads and writes time out.
pub(crate) fn connect(server: SocketAddr) -> RedisResult<Connection> {
    let info = format!("redis://{server}").into_connection_info()?;
    let info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    let connection = redis::Client::open(info)?.get_connection_with_timeout(PATIENCE)?;
    connection.set_read_timeout(Some(PATIENCE))?;
    connection.set_write_timeout(Some(PATIENCE))?;
    Ok(connection)
}

/// Encoded commands that are sent together.
#[derive(Default)]
pub(crate) struct Pipeline {
    bytes: Vec<u8>,
    commands: usize,
}

impl Pipeline {
    pub(crate) fn push(&mut self, words: &[&[u8]]) {
        haystack_launcher::requests::command(words, &mut self.bytes);
        self.commands += 1;
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.commands = 0;
    }
}

/// Sends the pipeline that `encode` makes of each item, with one in flight per connection. An error reply ends the run.
pub(crate) fn send<T>(
    server: SocketAddr,
    connections: usize,
    items: impl Iterator<Item = T>,
    mut encode: impl FnMut(T, &mut Pipeline),
) -> RedisResult<()> {
    // Each connection, and the number of replies that it awaits.
    let mut all = (0..connections).map(|_| Ok((connect(server)?, 0))).collect::<RedisResult<Vec<_>>>()?;
    let mut pipeline = Pipeline::default();
    for (item, index) in items.zip((0..connections).cycle()) {
        pipeline.clear();
        encode(item, &mut pipeline);
        let (connection, awaited) = &mut all[index];
        receive(connection, *awaited)?;
        connection.send_packed_command(&pipeline.bytes)?;
        *awaited = pipeline.commands;
    }
    all.iter_mut().try_for_each(|(connection, awaited)| receive(connection, *awaited))
}

fn receive(connection: &mut Connection, replies: usize) -> RedisResult<()> {
    (0..replies).try_for_each(|_| connection.recv_response()?.extract_error().map(drop))
}
