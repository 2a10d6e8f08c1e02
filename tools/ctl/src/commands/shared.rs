//! Reads and changes the cluster's shared configuration (docs/internals/membership.md#shared-configuration).

pub(super) mod users;

use haystack_client::{AdminReply, AdminTarget, Connection};
use haystack_status::View;
use haystack_wire::message::shared::{Change, Reading};

use super::ask::{Denial, ask_with, refused};
use super::status::connect;
use crate::context::{Context, say};
use crate::failure::Failure;

/// What happens to a node that has missed an ordinary change.
pub(crate) const CATCHES_UP: &str = "A node gets the change when it reaches the cluster again";

/// A connection for reading and changing the shared configuration.
pub(crate) struct Editor {
    connection: Connection,
    target: AdminTarget,
    context: Context,
}

impl Editor {
    /// Connects.
    ///
    /// # Errors
    /// If no daemon answers, or the cluster's feature level is too low.
    pub(crate) fn open(context: &Context) -> Result<Self, Failure> {
        Ok(Self::open_with_view(context)?.0)
    }

    /// Like [`open`](Self::open), but also returns the cluster's status.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn open_with_view(context: &Context) -> Result<(Self, View), Failure> {
        let (connection, view) = connect(context)?;
        view.founded()?;
        Ok((Self::over(connection, &view, context), view))
    }

    /// Like [`open`](Self::open), with the connection that has fetched `view`.
    pub(crate) fn over(mut connection: Connection, view: &View, context: &Context) -> Self {
        connection.set_timeout(context.timeout);
        Self { connection, target: view.admin_target(), context: context.clone() }
    }

    pub(crate) const fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// The configuration of the connected daemon. This works without a coordinator.
    ///
    /// # Errors
    /// If the daemon does not answer, or the key lacks a right.
    pub(crate) fn read(&mut self) -> Result<Reading, Failure> {
        read(&mut self.connection, self.target, &self.context)
    }

    /// Makes the change that `plan` derives from the present configuration, and returns whether there was one. If another
    /// change comes first, it reads and plans again.
    ///
    /// # Errors
    /// If `plan` fails, the change is refused, or its outcome is unknown.
    pub(crate) fn change(
        &mut self,
        mut plan: impl FnMut(&Reading) -> Result<Option<Change>, Failure>,
    ) -> Result<bool, Failure> {
        self.change_with(|connection, target, context| plan(&read(connection, target, context)?))
    }

    /// Like [`change`](Self::change), but `plan` fails for good only on a configuration that has every earlier change. A change
    /// that has timed out can thus be taken back before this daemon has it.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    pub(crate) fn change_latest(
        &mut self,
        mut plan: impl FnMut(&Reading) -> Result<Change, Failure>,
    ) -> Result<(), Failure> {
        let mut is_planned = false;
        // The coordinator answers a confirmation with "again" until all nodes have every change, and each retry plans anew.
        self.change(|reading| {
            let change = plan(reading);
            is_planned = change.is_ok();
            Ok(Some(change.unwrap_or(Change::Confirm)))
        })?;
        if !is_planned {
            self.change(|reading| plan(reading).map(Some))?;
        }
        Ok(())
    }

    /// Like [`change`](Self::change), for a `plan` that fetches what it needs.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    pub(crate) fn change_with(
        &mut self,
        mut plan: impl FnMut(&mut Connection, AdminTarget, &Context) -> Result<Option<Change>, Failure>,
    ) -> Result<bool, Failure> {
        let Self { connection, target, context } = self;
        let mut planned = Ok(false);
        let reply = ask_with(connection, |connection| {
            let change = plan(connection, *target, context);
            planned = change.as_ref().map(Option::is_some).map_err(Failure::clone);
            match change {
                Ok(Some(change)) => connection.configure(*target, change),
                Ok(None) | Err(_) => Ok(AdminReply::Done(String::new())),
            }
        });
        reply.map_err(|denial| denial.failure_of_order(context))?;
        planned
    }

    /// Waits until the latest change is in effect on every node that answers, and warns of the others.
    pub(crate) fn confirm(&mut self, consequence: &str) {
        let target = self.target;
        match ask_with(&mut self.connection, |connection| connection.configure(target, Change::Confirm)) {
            Ok(AdminReply::Done(absent)) if !absent.is_empty() => {
                say(&format!("warning: no answer from {absent}. {consequence}"));
            }
            Ok(_) => {}
            Err(denial) => {
                let cause = match denial {
                    Denial::Refused(why) | Denial::Unknown(why) => {
                        why.split(';').next().unwrap_or_default().to_owned()
                    }
                    Denial::Error(error) => error.to_string(),
                };
                say(&format!("warning: the change is made, but may not have reached every node: {cause}"));
            }
        }
    }
}

fn read(connection: &mut Connection, target: AdminTarget, context: &Context) -> Result<Reading, Failure> {
    match connection.read_config(target).map_err(|error| context.failure(&error, false))? {
        Ok(reading) => Ok(reading),
        Err(AdminReply::Refused(why)) => Err(refused(&why)),
        Err(other) => Err(refused(&format!("{other:?}"))),
    }
}
