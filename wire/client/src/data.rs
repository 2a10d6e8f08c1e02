//! Requests, and the listings, watches, locks and backups that consist of them.
//!
//! [`Client::submit`](super::Client::submit) runs one [`Request`]. [`Lister`], [`Watcher`], [`Lease`] and
//! [`Backup`] are *tasks*: state machines that need many requests. A driver runs each of them in the same way:
//!
//! 1. Once the client has a map, call `poll_request` until it returns `None`. Submit each request with a deadline of the
//!    usual timeout plus [`Request::wait`].
//! 2. Pass each outcome to `handle_outcome` with the request's tag. An error from `submit` is an outcome too.
//! 3. Take the task's output. Go back to step 1 after every outcome, after taking output, and at `poll_timeout`.

mod backup;
mod control;
mod coverage;
#[doc(hidden)]
pub mod cursor;
mod form;
mod lease;
mod lister;
mod registration;
mod request;
mod tail;
mod task;
mod token;
mod watcher;

pub use backup::{Backup, BackupError, BackupOutput};
pub use control::{AdminTarget, Control};
pub use form::Form;
pub(crate) use form::{copied, decode_decision};
pub use lease::{LEASE_TTL_MIN, Lease, LeaseState};
pub use lister::Lister;
#[doc(hidden)]
pub use registration::{Registration, Standing};
pub use request::{Absences, Commit, Invalid, LargeCommit, Request, check};
pub(crate) use request::{EXECUTE_OVERHEAD, check_items, check_key};
#[doc(hidden)]
pub use tail::{Tail, size_of_event};
pub use task::{Tag, TaskError};
#[doc(hidden)]
pub use token::Bookmark;
pub use token::{InvalidToken, ResumeToken};
pub use watcher::Watcher;
#[doc(hidden)]
pub use watcher::{TypedEvent, Update};

pub use crate::completion::Answer;
