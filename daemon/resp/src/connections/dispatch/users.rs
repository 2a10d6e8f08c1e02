//! Applies a change of its user to an open connection.

use haystack_commands::protocol::Reply;

use crate::connections::connection::Connection;
use crate::connections::monitor::check_monitor;
use crate::connections::shared::Shared;

impl Connection {
    /// Gives the connection its user's present grant, or closes it if its password no longer lets it in.
    pub(crate) fn renew_user(&mut self, shared: &mut Shared) {
        let Some(users) = shared.logins.users() else { return };
        let Some(old) = self.session.user.take() else { return };
        self.session.user = users.renew(&old);
        match &self.session.user {
            None => self.close(Some(Reply::error(
                "NOAUTH the token of this connection has been revoked, or its user suspended",
            ))),
            Some(new) if new.grant != old.grant => {
                self.session.abort_transaction();
                self.renew_subscriptions(shared);
            }
            Some(_) => {}
        }
    }

    /// Follows a change of the user. Closes the connection if the user may not have all its subscriptions or be a monitor.
    pub(super) fn renew_subscriptions(&mut self, shared: &mut Shared) {
        let Some(user) = &self.session.user else { return };
        let as_monitor = if self.session.monitor.is_some() { check_monitor(user) } else { Ok(()) };
        let as_subscriber =
            self.subscriber.set_user(&mut shared.pubsub, &shared.backend.audience, self.id, user);
        if let Err(error) = as_monitor.and(as_subscriber) {
            self.close(Some(error));
        }
    }
}
