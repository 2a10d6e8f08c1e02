//! Changes of users beside a change that has timed out.

use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::details::Details;
use haystack_wire::message::shared::{Change, LocalConfig, Reading, SharedConfig, User, UserEntry};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::*;

/// A cluster with a new user in its directory's log, which takes effect while the first confirmation is awaited.
struct Lagging {
    cluster: Cluster,
    unapplied: Option<UserEntry>,
    users: Vec<UserEntry>,
}

impl Script for Lagging {
    fn answer(&mut self, node: NodeId, message: ClientMessage) -> Option<ServerMessage> {
        match message {
            ClientMessage::ReadConfig { id } => {
                let shared = SharedConfig { users: self.users.clone(), ..SharedConfig::default() };
                let reading = Reading { shared, local: LocalConfig::default(), keys: Vec::new() };
                Some(ServerMessage::Config { id, reading: Box::new(reading) })
            }
            ClientMessage::Configure { id, .. } if let Some(entry) = self.unapplied.take() => {
                self.users.push(entry);
                let reply = AdminReply::Again("another change is being decided".to_owned());
                Some(ServerMessage::Admin { id, reply })
            }
            ClientMessage::Configure { id, change } => {
                if let Change::User { new, .. } = *change {
                    self.users = Vec::from_iter(new);
                }
                Some(ServerMessage::Admin { id, reply: AdminReply::Done(String::new()) })
            }
            other => self.cluster.answer(node, other),
        }
    }

    fn details(&self, node: NodeId) -> Details {
        self.cluster.details(node)
    }
}

#[test]
fn the_table_of_users_omits_a_removed_one() {
    let users =
        vec![UserEntry { user: User { name: "guest".to_owned(), ..User::default() }, replaces: None }];
    let daemon =
        start(node(1), Arc::new(Mutex::new(Lagging { cluster: Cluster::new(), unapplied: None, users })));
    let (status, table, said) = ctl(&daemon, "user list");
    assert!(status == 0 && !table.contains("guest") && said.contains("user reset`: guest"), "{table}{said}");
}

#[test]
fn a_user_whose_addition_has_timed_out_can_be_taken_back() {
    let user = User { name: "guest".to_owned(), hashes: vec!["hash".to_owned()], ..User::default() };
    let unapplied = Some(UserEntry { user, replaces: None });
    let script = Lagging { cluster: Cluster::new(), unapplied, users: Vec::new() };
    let daemon = start(node(1), Arc::new(Mutex::new(script)));
    let (status, _, said) = ctl(&daemon, "user reset guest --yes");
    assert_eq!(status, 0, "{said}");
    assert!(daemon.script(|it| it.unapplied.is_none() && it.users.is_empty()));

    let (status, _, said) = ctl(&daemon, "user reset guest --yes");
    assert!(status == 3 && said.contains("nothing is set for guest"), "{status}: {said}");
}
