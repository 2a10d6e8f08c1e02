//! Sends every message about the cluster as a confined administrator, beside an application with the same names.
//!
//! The decoders say which messages exist, so a new one fails [`the_samples_cover_every_tag`] until it has a sample.

use haystack_wire::message::caches::{Policy, Scope};
use haystack_wire::message::inspection::Question;
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::plan::Order;
use haystack_wire::message::splitting::ModeSetting;

use super::requests::tags;
use super::*;

/// Part of every name that belongs to the neighbor alone.
const MARK: &str = "secret";

/// Samples of all messages other than requests for data, by what a confined user gets.
struct Samples {
    refused: Vec<ClientMessage>,
    answered: Vec<ClientMessage>,
}

fn samples(lab: &Lab) -> Samples {
    let Partition { group, history, .. } = lab.partition(&stored(6, ""));
    let admin = |request| ClientMessage::Admin { id: 1, request };
    let inspect =
        |question| ClientMessage::Inspect { id: 1, node: lab.sim.node(0).id(), question: Box::new(question) };
    let configure = |change| ClientMessage::Configure { id: 1, change: Box::new(change) };
    let refused = vec![
        admin(AdminRequest::AbandonOldData),
        admin(AdminRequest::Order { order: Order::Rebalance, dry: false }),
        admin(AdminRequest::Recover { group, history }),
        admin(AdminRequest::Resume),
        admin(AdminRequest::Confirm),
        ClientMessage::Maintain { id: 1, request: Maintenance::EndRestore },
        ClientMessage::ReadQuarantine { id: 1 },
        ClientMessage::SetMode { id: 1, setting: ModeSetting::AutoSplit(true) },
        inspect(Question::Requests),
        inspect(Question::Commands),
        inspect(Question::Sizes { group, after: None }),
        configure(lab.change("shop", Grant::unrestricted(), None)),
        configure(cache_rule(6, "")),
        ClientMessage::ReadConfig { id: 1 },
        ClientMessage::ReadActions { id: 1, from: 0 },
    ];
    let answered = vec![
        ClientMessage::MapRequest { id: 1, held: Epoch(0) },
        admin(AdminRequest::Status),
        admin(AdminRequest::Events { from: 0 }),
        admin(AdminRequest::Plans),
        admin(AdminRequest::Settings),
        ClientMessage::DeletesPrefix { id: 1, prefix: stored(5, "page/") },
    ];
    Samples { refused, answered }
}

fn cache_rule(database: u8, prefix: &'static str) -> Change {
    let mut scope = Scope::of(Database::new(database).unwrap());
    scope.prefix = prefix.into();
    Change::Cache { scope, policy: Some(Policy::AllKeysLru) }
}

/// Starts a cluster in which databases 5 and 6 are caches. Returns it with the key file of the user of database 5.
fn start_with_neighbor() -> (Lab, String) {
    let mut lab = Lab::start();
    let file = lab.add_user("shop", "read,write,admin,db=5", &[]);
    lab.add_user(MARK, "read,write,db=6", &[]);
    for (database, prefix) in [(5, "page/"), (6, "page/"), (6, MARK)] {
        lab.configure(cache_rule(database, prefix));
    }
    lab.connect_as_root();
    for (database, name) in [(5, "page/1"), (6, "page/1"), (6, MARK)] {
        lab.put(&stored(database, name), SECRET);
    }
    (lab, file)
}

#[test]
fn the_samples_cover_every_tag() {
    let mut lab = Lab::start();
    let Samples { refused, answered } = samples(&lab);
    // `requests.rs` tests the requests for data.
    let all = [refused, answered, vec![lab.request(b"", command(&Command::OpenSession))]].concat();
    for tag in tags::<ClientMessage>("ClientMessage") {
        assert!(all.iter().any(|it| encode_whole(it)[0] == tag), "the message {tag} has no sample");
    }
    for tag in tags::<AdminRequest>("AdminRequest") {
        let has_tag = |it: &ClientMessage| matches!(it, ClientMessage::Admin { request, .. } if encode_whole(request)[0] == tag);
        assert!(all.iter().any(has_tag), "the admin request {tag} has no sample");
    }
}

#[test]
fn a_confined_administrator_can_neither_change_the_cluster_nor_learn_of_a_neighbor() {
    let (mut lab, file) = start_with_neighbor();
    let Samples { refused, answered } = samples(&lab);
    let is_refusal = |reply: &ServerMessage| match reply {
        ServerMessage::Inspected { findings, .. } => **findings == Findings::Forbidden,
        reply => matches!(reply, ServerMessage::Admin { reply: AdminReply::Refused(_), .. }),
    };
    for at in 0..3 {
        lab.connect(&file, at);
        for message in refused.iter().chain(&answered) {
            let replies = lab.exchange(message);
            assert_eq!(replies.iter().any(is_refusal), refused.contains(message), "{message:?}: {replies:?}");
            assert!(!format!("{replies:?}").contains(MARK), "{message:?}: {replies:?}");
        }
    }
}

#[test]
fn the_status_has_only_the_cache_rules_and_sizes_within_the_grant() {
    let (mut lab, shop) = start_with_neighbor();
    let [web, other] =
        [("web", "page/"), ("other", "other/")].map(|(name, it)| lab.add_user(name, "read", &[it]));
    let root = lab.shared_key("rwa");
    for (file, expected) in [
        (shop, Some((vec![5], vec![5]))),
        (web, Some((vec![5, 6], Vec::new()))),
        (other, None),
        (root, Some((vec![5, 6, 6], vec![5, 6]))),
    ] {
        lab.connect(&file, 0);
        let replies = lab.exchange(&ClientMessage::Admin { id: 1, request: AdminRequest::Status });
        let [ServerMessage::Details(details), _] = &replies[..] else { panic!("{replies:?}") };
        let databases = details.caches.as_ref().map(|usage| {
            let of_rules = usage.rules.iter().map(|it| it.rule.scope.database.number());
            let sized = (0..).zip(&usage.databases).filter(|(_, bytes)| **bytes > 0);
            (of_rules.collect(), sized.map(|(number, _)| number).collect())
        });
        assert_eq!(databases, expected);
    }
}
