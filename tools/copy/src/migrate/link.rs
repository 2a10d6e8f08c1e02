//! One network connection to Redis. The `redis` crate's own lacks the TLS options, so only its types are used.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use redis::{Cmd, FromRedisValue as _, InfoDict, RedisError, RedisResult, Value, cmd};
use rustls::StreamOwned;

use super::access::Access;
use super::parser::Parser;
use super::url::Address;
use crate::signals::has_stop_signal;

/// Errors that concern the whole server rather than one key, and that pass by themselves.
pub(super) const TRANSIENT_CODES: [&str; 8] =
    ["LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "READONLY", "TRYAGAIN", "NOTAPPLIED", "UNCERTAIN"];

/// The name of a follower's connections in `CLIENT LIST`.
pub(super) const FOLLOWER_NAME: &str = "haystackctl-follow";

/// The most bytes of replies that one system call reads.
const READ_BYTES: usize = 64 << 10;

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// Repeats a read that a signal has interrupted, unless the command is to stop. The kernel does not, on a socket with a
/// timeout (signal(7)), and the standard library does in some calls only.
struct Resuming<R>(R);

impl<R: Read> Read for Resuming<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                    if has_stop_signal() {
                        return Err(io::Error::other(error));
                    }
                }
                result => return result,
            }
        }
    }
}

pub(super) struct Link {
    stream: BufReader<Resuming<Box<dyn Stream>>>,
    parser: Parser,
    /// This end of a TCP connection.
    local: Option<SocketAddr>,
}

impl Link {
    /// Connects and logs in.
    pub(super) fn open(address: &Address, access: &Access) -> RedisResult<Self> {
        let mut link = Self::anonymous(address, access, access.timeout)?;
        link.log_in(&access.logins).map(|()| link)
    }

    /// Connects without sending a password. `limit` applies to each wait.
    pub(super) fn anonymous(address: &Address, access: &Access, limit: Duration) -> RedisResult<Self> {
        let timeout = Some(limit);
        let mut local = None;
        let (mut stream, host): (Box<dyn Stream>, _) = match address {
            Address::Tcp(host, port) => {
                let socket = connect(host, *port, limit)?;
                local = socket.local_addr().ok();
                (Box::new(socket), &**host)
            }
            Address::Unix(path) => {
                let socket = UnixStream::connect(path)?;
                socket.set_read_timeout(timeout).and_then(|()| socket.set_write_timeout(timeout))?;
                (Box::new(socket), "localhost")
            }
        };
        if let Some(tls) = &access.tls {
            stream = Box::new(StreamOwned::new(tls.session(host)?, stream));
        }
        let stream = BufReader::with_capacity(READ_BYTES, Resuming(stream));
        Ok(Self { stream, parser: Parser::default(), local })
    }

    /// Whether the server sees this connection under its own address, so that no tunnel or translation lies between.
    pub(super) fn is_direct(&mut self) -> bool {
        let Some(local) = self.local else { return false };
        let Ok(Value::Int(id)) = self.query(cmd("CLIENT").arg("ID")) else { return false };
        let line = self.query(cmd("CLIENT").arg(("LIST", "ID", id)));
        matches!(line, Ok(Value::BulkString(line)) if String::from_utf8_lossy(&line).contains(&format!(" addr={local} ")))
    }

    pub(super) fn log_in(&mut self, logins: &[Vec<Vec<u8>>]) -> RedisResult<()> {
        let mut rejection = None;
        for login in logins {
            let Err(error) = self.query(cmd("AUTH").arg(login)) else { return Ok(()) };
            match error.code() {
                Some("WRONGPASS" | "NOAUTH") => {}
                Some("ERR") if rejection.is_some() => {}
                // Redis 5 has this code for a wrong password. Like `valkey-cli`, go on if the server needs none.
                Some("ERR") => match self.info().as_ref().map_err(RedisError::code) {
                    Err(Some("NOAUTH")) => {}
                    Err(None) => return Err(error),
                    _ => return Ok(()),
                },
                _ => return Err(error),
            }
            rejection.get_or_insert_with(|| with_code("WRONGPASS", &error));
        }
        rejection.map_or(Ok(()), Err)
    }

    /// Gives the connection the name by which followers know that it writes nothing. A refusal does no harm.
    pub(super) fn introduce(&mut self) -> RedisResult<()> {
        self.exchange(&cmd("CLIENT").arg(&["SETNAME", FOLLOWER_NAME]).get_packed_command(), 1).map(drop)
    }

    pub(super) fn query(&mut self, command: &Cmd) -> RedisResult<Value> {
        self.exchange(&command.get_packed_command(), 1)?.remove(0).extract_error()
    }

    pub(super) fn info(&mut self) -> RedisResult<InfoDict> {
        Ok(InfoDict::from_redis_value(self.query(&cmd("INFO"))?)?)
    }

    /// Sends a pipeline of `count` commands. After an error, the connection must not be used again.
    pub(super) fn exchange(&mut self, packed: &[u8], count: usize) -> RedisResult<Vec<Value>> {
        self.send(packed)?;
        (0..count).map(|_| self.receive()).collect()
    }

    pub(super) fn send(&mut self, packed: &[u8]) -> RedisResult<()> {
        let Resuming(stream) = self.stream.get_mut();
        Ok(stream.write_all(packed).and_then(|()| stream.flush())?)
    }

    /// Waits for one reply or message. An error reply that concerns the whole server is an error.
    pub(super) fn receive(&mut self) -> RedisResult<Value> {
        match self.parser.read(&mut self.stream)? {
            Value::ServerError(error)
                if error.code() == "NOAUTH" || TRANSIENT_CODES.contains(&error.code()) =>
            {
                Err(error.into())
            }
            reply => Ok(reply),
        }
    }
}

/// The server's error under a more specific code.
pub(super) fn with_code(code: &str, error: &RedisError) -> RedisError {
    redis::make_extension_error(code.to_owned(), error.detail().map(str::to_owned))
}

/// Connects to the first of the host's addresses that answers.
fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in (host, port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let socket = result?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}
