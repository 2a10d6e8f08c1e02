//! `ACL`, `CLIENT KILL MAXAGE` and `OBJECT IDLETIME`, compared with Valkey 9 where their replies depend on no clock.

use super::super::raw::Frame;
use super::collections::{Grammar, compare, transaction, words};
use super::{Store, Words, seeds, valkey};

/// In the format of templates.txt. No connection is as old as any `AGE`.
const TEMPLATES: &str = "\
AGE = 100000,9223372036854775807,0,-1,x,1.5,EMPTY,9223372036854775808
FILTER = _,type normal,type other,user default,skipme no,skipme maybe,laddr 127.0.0.1:1,maxage AGE
NAME = default,DEFAULT,nobody,EMPTY
!client kill FILTER MAXAGE AGE FILTER; !acl list; !acl users; !acl getuser NAME; !object idletime none";

/// Removes Valkey's flag for the payloads of `RESTORE`, which is missing here.
fn normalize(_: &Words, frame: &mut Frame) {
    fn remove_flag(frame: &mut Frame) {
        if frame.items.pop_if(|item| item.body == "sanitize-payload").is_some() {
            frame.line = format!("{}{}", &frame.line[..1], frame.items.len());
        } else if frame.body.contains(" sanitize-payload") {
            frame.body = frame.body.replace(" sanitize-payload", "");
            frame.line = format!("${}", frame.body.len());
        }
        frame.items.iter_mut().for_each(remove_flag);
    }
    remove_flag(frame);
}

pub(super) fn questions_about_users_clients_and_idle_keys_get_the_replies_of_valkey(store: &Store) {
    let mut pair = valkey::start(store);
    pair.normalize = normalize;
    for seed in seeds(2) {
        pair.reset(if seed % 2 == 0 { "2" } else { "3" });
        let wrong = ["acl getuser", "acl getuser a b", "acl list a", "acl users a", "object idletime"];
        compare(&mut pair, 0, &wrong.map(words)).unwrap();
        let mut grammar = Grammar::new(seed, TEMPLATES);
        for _ in 0..20 {
            // Scripts may run none of the commands on users and clients.
            let commands = grammar.commands(&[]).into_iter().filter(|it| !it[0].starts_with(b"eval"));
            let commands = Vec::from_iter(commands);
            compare(&mut pair, 0, &commands).unwrap();
            compare(&mut pair, 1, &transaction(commands)).unwrap();
        }
    }
}
