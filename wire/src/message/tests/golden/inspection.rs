//! Golden samples of the questions for diagnosis, and of their answers.

use super::*;
use crate::message::inspection::{
    Activity, ClientRate, Findings, KeyName, KeyRate, KeySize, Question, RedisCommand, RedisLoad, Share,
    SlowCommand,
};
use crate::message::rows::Type;

pub(super) fn clients() -> [(ClientMessage, String); 4] {
    let command =
        RedisCommand { words: vec![text("a")], owner: Some("u".to_owned()), caller: Some(9), after: None };
    [
        (Question::Requests, "01"),
        (Question::Commands, "02"),
        (Question::Sizes { group: GROUP, after: Some(text("k")) }, "03 05 01 01 'k'"),
        (Question::Redis(command), "04 01 01 'a' 01 01 'u' 01 09 00"),
    ]
    .map(|(question, bytes)| {
        let question = Box::new(question);
        (ClientMessage::Inspect { id: 77, node: B, question }, format!("07 404d bb*16 {bytes}"))
    })
}

pub(super) fn servers() -> [(ServerMessage, String); 5] {
    const SLOW: &str = "01 02 03 01 01 'a' 04 0a000001 1ce8 01 'u' 01 'n'";
    let (key, addr) = (KeyName::of(b"k"), SocketAddr::from(([10, 0, 0, 1], 7400)));
    let (user, name) = ("u".to_owned(), "n".to_owned());
    let client = ClientRate { addr, native: None, user: user.clone(), name: name.clone(), per_minute: 8 };
    let slow = vec![SlowCommand { id: 1, unix_s: 2, micros: 3, words: vec![text("a")], addr, user, name }];
    let activity = Activity {
        keys: vec![KeyRate { key: key.clone(), per_minute: 9 }],
        clients: Some(vec![client]),
        slow: slow.clone(),
        gateways: vec![B],
    };
    let keys = vec![KeySize { key, kind: Some(Type::List), elements: 3, bytes: 9 }];
    [
        (Findings::Absent, "01".to_owned()),
        (Findings::Forbidden, "02".to_owned()),
        (
            Findings::Activity(Box::new(activity)),
            format!("03 01 01 'k' 01 09 01 01 04 0a000001 1ce8 00 01 'u' 01 'n' 08 01 {SLOW} 01 bb*16"),
        ),
        (Findings::Sizes { keys, next: None }, "04 01 01 'k' 01 01 02 03 09 00".to_owned()),
        (
            Findings::Share(Share { count: 2, lines: text("l"), entries: slow, next: Some(7) }),
            format!("05 02 01 'l' 01 {SLOW} 01 07"),
        ),
    ]
    .map(|(findings, bytes)| {
        (ServerMessage::Inspected { id: 77, findings: Box::new(findings) }, format!("04 404d {bytes}"))
    })
}

pub(super) fn peers() -> [(PeerMessage, String); 2] {
    let (token, question, findings) = (ForwardToken(7), Question::Requests.into(), Findings::Absent.into());
    [
        (PeerMessage::Inspect { token, id: 77, is_admin: true, question }, "20 00*7 07 404d 01 01"),
        (PeerMessage::Inspected { token, id: 77, findings }, "21 00*7 07 404d 01"),
    ]
    .map(|(message, bytes)| (message, bytes.to_owned()))
}

#[test]
fn redis_load_matches_golden_bytes() {
    let load =
        RedisLoad { connections: 1, commands_per_minute: 2, errors_per_minute: 3, p50_us: 4, p99_us: 5 };
    check(&[(load, "01 02 03 04 05")]);
}
