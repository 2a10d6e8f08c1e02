//! `found --abandon-old-data`, when a daemon's cluster changes while the command runs.

use haystack_wire::ids::ClusterId;
use haystack_wire::message::admin::{AdminReply, AdminRequest, Status};
use haystack_wire::message::{ClientMessage, ServerMessage};

use super::*;

/// A daemon's standing, and how many nodes it lists. A member lists members, and any other daemon lists founding nodes.
type Outlook = (Standing, usize);

#[derive(Clone, Copy, Debug)]
struct Founder {
    /// Without one, it does not report its status.
    outlook: Option<Outlook>,
    /// Its outlook from the moment at which the order arrives.
    next: Outlook,
    accepts: bool,
}

impl Script for Founder {
    fn answer(&mut self, node: NodeId, message: ClientMessage) -> Option<ServerMessage> {
        let ClientMessage::Admin { id, request } = message else { return None };
        let reply = if request == AdminRequest::AbandonOldData {
            self.outlook = Some(self.next);
            if self.accepts { AdminReply::Done("yes".into()) } else { AdminReply::Refused("no".into()) }
        } else {
            let (standing, count) = self.outlook?;
            let cluster = (standing != Standing::Founding).then_some(ClusterId([1; 16]));
            let mut status = Status { node, cluster, standing, ..Cluster::new().status };
            status.nodes.truncate(count);
            for row in &mut status.nodes {
                row.standing = Some(if standing == Standing::Member { standing } else { Standing::Founding });
                row.state = None;
            }
            AdminReply::Status(Box::new(status))
        };
        Some(ServerMessage::Admin { id, reply })
    }
}

#[test]
fn a_refusal_counts_as_success_only_from_a_daemon_that_has_just_joined_a_new_cluster() {
    use Standing::{Founding, Member, Standby};
    let first = Founder { outlook: Some((Founding, 2)), next: (Member, 2), accepts: true };
    let late = Founder { accepts: false, ..first };
    let silent = Founder { outlook: None, ..late };
    for (case, founders, exit) in [
        ("a late order", [first, late], 0),
        ("a slow founder that its peer has seen", [first, silent], 0),
        (
            "a daemon that may have been a member",
            [Founder { outlook: Some((Founding, 1)), ..first }, silent],
            3,
        ),
        ("the old cluster has returned", [first, Founder { next: (Member, 3), ..late }], 3),
        ("a cluster that was known before", [Founder { outlook: Some((Standby, 2)), ..first }, silent], 3),
        ("a cluster without known members", [first, Founder { next: (Standby, 2), ..late }], 3),
        ("another reason to refuse", [first, Founder { next: (Founding, 2), ..late }], 3),
        ("no daemon took the order", [late, late], 3),
    ] {
        let daemons =
            [1, 2].map(|number| start(node(number), Arc::new(Mutex::new(founders[usize::from(number) - 1]))));
        let output = Command::new(env!("CARGO_BIN_EXE_haystackctl"))
            .args(["--connect", &format!("{},{}", daemons[0].addr, daemons[1].addr)])
            .args(words("found --abandon-old-data --yes --timeout 60"))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(exit), "{case}: {output:?}");
    }
}
