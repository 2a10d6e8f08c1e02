//! One interpreter's process: its pipes, and the limit on its memory.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use haystack_resp::limits::Limits;
use haystack_resp::script::Allowance;
use haystack_resp::{Limit, LimitError};
use mio::unix::pipe::{Receiver, Sender};
use mio::{Interest, Registry, Token};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::footprint;

/// `RLIMIT_DATA` counts all private writable mappings, touched or not. By default mimalloc maps an arena of 1 GiB, and
/// segments of 32 MiB. With these options it makes memory writable only when it hands that memory out.
const ALLOCATOR_OPTIONS: [(&str, &str); 2] =
    [("MIMALLOC_ARENA_RESERVE", "0"), ("MIMALLOC_EAGER_COMMIT", "0")];
/// What Rust's runtime prints when an allocation fails. The signal of its abort does not tell that from a crash.
const ALLOCATION_FAILURE: &str = "memory allocation of ";

/// Why a process must not be used again.
pub(super) enum Fault {
    /// It has exceeded its allowance.
    Outgrown,
    Failed(LimitError),
}

pub(super) struct Process {
    child: Child,
    /// Pipes are used because reading from a Unix socket needlessly wakes the process that wrote to it.
    input: Sender,
    output: Receiver,
    allowance: Allowance,
    measured: footprint::Interpreter,
    request: Vec<u8>,
    sent: usize,
    response: Vec<u8>,
}

impl Process {
    pub(super) fn start(registry: &Registry, token: Token) -> io::Result<Self> {
        let (stdin, input) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        let mut input = Sender::from(OwnedFd::from(input));
        let mut output = Receiver::from(OwnedFd::from(output));
        input.set_nonblocking(true)?;
        output.set_nonblocking(true)?;
        registry.register(&mut input, token, Interest::WRITABLE)?;
        registry.register(&mut output, token, Interest::READABLE)?;
        // Run the current executable, even if its file has been replaced. Use a separate process group, so that Ctrl-C
        // does not reach the worker.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("haystackd").arg("script-worker").env_clear().envs(ALLOCATOR_OPTIONS).process_group(0);
        let child = command.stdin(stdin).stdout(stdout).stderr(Stdio::piped()).spawn()?;
        Ok(Self {
            measured: footprint::watch(child.id()),
            child,
            input,
            output,
            allowance: Allowance::default(),
            request: Vec::new(),
            sent: 0,
            response: Vec::new(),
        })
    }

    pub(super) const fn allowance(&self) -> Allowance {
        self.allowance
    }

    /// Has the kernel hold the process to this allowance. Its sandbox keeps it from raising the limit.
    pub(super) fn allow(&mut self, allowance: Allowance) {
        if std::mem::replace(&mut self.allowance, allowance) != allowance {
            self.measured.allow(allowance.process_bytes() as u64);
            let inherited = getrlimit(Resource::Data);
            let bytes = inherited.current.unwrap_or(u64::MAX).min(allowance.process_bytes() as u64);
            let limit = Rlimit { current: Some(bytes), ..inherited };
            // Where a security policy forbids this, scripts still run, within the limit on Lua's heap.
            let _ = prlimit(Some(Pid::from_child(&self.child)), Resource::Data, limit);
        }
    }

    /// Queues a frame, which [`Self::exchange`] sends.
    pub(super) fn request(&mut self, frame: Vec<u8>) {
        self.request = frame;
        self.sent = 0;
    }

    /// Sends the request and, if `reads` is set, reads the response, without blocking. Returns the response's frame once it
    /// is complete.
    pub(super) fn exchange(&mut self, reads: bool, limits: &Limits) -> Result<Option<Vec<u8>>, Fault> {
        while self.sent < self.request.len() {
            match self.input.write(&self.request[self.sent..]) {
                Ok(len) => self.sent += len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(_) => return Err(self.end(limits)),
            }
        }
        self.request(Vec::new());
        if !reads {
            return Ok(None);
        }
        let mut buffer = [0; 16 << 10];
        loop {
            match self.output.read(&mut buffer) {
                Ok(len @ 1..) => self.response.extend_from_slice(&buffer[..len]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                _ => return Err(self.end(limits)),
            }
            match haystack_script::frame_len(&self.response) {
                Some(len) if len > self.allowance.frame_bytes() => return Err(Fault::Outgrown),
                Some(len) if len <= self.response.len() => {
                    return Ok(Some(std::mem::take(&mut self.response)));
                }
                Some(len) => self.response.reserve_exact(len - self.response.len()),
                None => {}
            }
        }
    }

    /// Kills the process, and explains its exit. A process that was already dying reports its original signal.
    pub(super) fn end(&mut self, limits: &Limits) -> Fault {
        match self.child.kill().and_then(|()| self.child.wait()) {
            Ok(_) if self.last_words().contains(ALLOCATION_FAILURE) => Fault::Outgrown,
            Ok(status) => Fault::Failed(haystack_script::explain_exit(status, limits)),
            Err(error) => Fault::Failed(Limit::Internal.abort(format!("its interpreter is lost: {error}"))),
        }
    }

    /// The standard error of a process that has ended.
    fn last_words(&mut self) -> String {
        self.child.stderr.take().and_then(|pipe| io::read_to_string(pipe).ok()).unwrap_or_default()
    }
}

impl Drop for Process {
    /// Waits until the kernel has freed the process's memory.
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
