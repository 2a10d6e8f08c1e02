//! Collections of numbers as plain vectors, and random commands on them.

use std::collections::BTreeMap;

use haystack_wire::rng::Rng;

use crate::protocol::{OK, Reply};

/// `K` and `D` are keys of the command's type. `A` and `B` are numbers, which serve as elements, scores and indexes.
const TEMPLATES: [(char, &str); 4] = [
    ('h', "hset K A B,hset K A B,hset K A B,hincrby K A B,hdel K A,hget K A,hkeys K,hlen K"),
    (
        'l',
        "lpush K A,rpush K A,lpush K A,rpush K A,lpop K,rpoplpush K D,linsert K before A B,lrem K 1 A,lset K A B,lrange K A B,llen K",
    ),
    ('s', "sadd K A,sadd K A,sadd K A,sadd K A,srem K A,spop K,smembers K,sinter K D,sdiff K D,scard K"),
    (
        'z',
        "zadd K B A,zadd K B A,zadd K B A,zadd K B A,zrem K A,zpopmin K,zrank K A,zrange K A B,zrangebyscore K A B,zcard K",
    ),
];
const RARE_TEMPLATES: [&str; 3] = ["del K", "rename K D", "copy K D replace"];

pub(super) struct Step {
    template: &'static str,
    keys: [String; 2],
    numbers: [usize; 2],
}

impl Step {
    pub(super) fn random(rng: &mut Rng, family: usize) -> Self {
        let (kind, templates) = TEMPLATES[family];
        let mut templates: Vec<_> = match (rng.below(50), kind) {
            (0, _) => RARE_TEMPLATES.into(),
            (1, 'l') => vec!["ltrim K A B"],
            (1, 'z') => vec!["zremrangebyscore K A B"],
            _ => templates.split(',').collect(),
        };
        // Only two of the keys share a slot.
        let mut keys = ["{a}1", "{a}2", "b"];
        rng.shuffle(&mut templates);
        rng.shuffle(&mut keys);
        Self {
            template: templates[0],
            keys: [keys[0], keys[1]].map(|key| format!("{kind}{key}")),
            numbers: [(); 2].map(|()| rng.below(20) as usize),
        }
    }

    /// A step on a list or a sorted set, where trims are frequent and leave most elements.
    pub(super) fn around_trims(rng: &mut Rng, is_list: bool) -> Self {
        let step = Self::random(rng, if is_list { 1 } else { 3 });
        let [a, b] = step.numbers;
        match (rng.chance(0.08) || step.template.starts_with("copy"), is_list) {
            (true, true) => Self { template: "ltrim K A B", numbers: [a % 4, 6 + b], ..step },
            (true, false) => Self { template: "zremrangebyscore K A B", numbers: [a, a + b % 6], ..step },
            (false, _) => step,
        }
    }

    pub(super) fn command(&self) -> String {
        let [key, other] = &self.keys;
        let [a, b] = self.numbers.map(|number| number.to_string());
        self.template.replace('K', key).replace('D', other).replace('A', &a).replace('B', &b)
    }
}

/// An element with its value or score.
type Element = (usize, usize);

fn name(element: &Element) -> Reply {
    Reply::bulk(element.0.to_string())
}

#[derive(Default)]
pub(super) struct Model(BTreeMap<String, Vec<Element>>);

impl Model {
    /// Runs a step, and returns the expected reply. The `actual` reply only decides which member `SPOP` picks.
    pub(super) fn apply(&mut self, step: &Step, actual: &Reply) -> Reply {
        let [mut own, mut other] = step.keys.each_ref().map(|key| self.0.remove(key).unwrap_or_default());
        match step.template.as_bytes()[0] {
            b's' => own.sort(),
            b'z' => own.sort_by_key(|(member, score)| (*score, member.to_string())),
            _ => {}
        }
        let reply = read(step, &own, &other).unwrap_or_else(|| write(step, &mut own, &mut other, actual));
        self.0.extend(step.keys.clone().into_iter().zip([own, other]));
        reply
    }
}

fn read(&Step { template, numbers: [a, b], .. }: &Step, own: &[Element], other: &[Element]) -> Option<Reply> {
    let found = own.iter().position(|element| element.0 == a);
    let is_shared = |element: &Element| other.iter().any(|it| it.0 == element.0);
    Some(match template.split(' ').next()? {
        "hlen" | "llen" | "scard" | "zcard" => Reply::count(own.len()),
        "hget" => found.map_or(Reply::Nil, |at| Reply::bulk(own[at].1.to_string())),
        "hkeys" => Reply::Array(own.iter().map(name).collect()),
        "lrange" | "zrange" => Reply::Array(own.iter().take(b + 1).skip(a).map(name).collect()),
        "smembers" => Reply::Set(own.iter().map(name).collect()),
        "sinter" => Reply::Set(own.iter().filter(|it| is_shared(it)).map(name).collect()),
        "sdiff" => Reply::Set(own.iter().filter(|it| !is_shared(it)).map(name).collect()),
        "zrank" => found.map_or(Reply::Nil, Reply::count),
        "zrangebyscore" => Reply::Array(own.iter().filter(|it| (a..=b).contains(&it.1)).map(name).collect()),
        _ => return None,
    })
}

fn write(step: &Step, own: &mut Vec<Element>, other: &mut Vec<Element>, actual: &Reply) -> Reply {
    let command = step.template.split(' ').next().unwrap();
    let [a, b] = step.numbers;
    let len = own.len();
    let found = own.iter().position(|element| element.0 == a);
    match command {
        "lpop" | "rpoplpush" | "spop" if len == 0 => Reply::Nil,
        "lset" | "rename" if len == 0 => Reply::error("ERR no such key"),
        "copy" | "linsert" if len == 0 => Reply::Integer(0),
        "hset" | "hincrby" | "sadd" | "zadd" => {
            own.extend(found.is_none().then_some((a, 0)));
            let value = &mut own[found.unwrap_or(len)].1;
            *value = if command == "hincrby" { *value + b } else { b };
            if command == "hincrby" { Reply::count(*value) } else { Reply::count(found.is_none()) }
        }
        "hdel" | "lrem" | "srem" | "zrem" => Reply::count(found.map(|at| own.remove(at)).is_some()),
        "lpush" | "rpush" => {
            own.insert(if command == "lpush" { 0 } else { len }, (a, 0));
            Reply::count(len + 1)
        }
        "linsert" => found.map_or(Reply::Integer(-1), |at| {
            own.insert(at, (b, 0));
            Reply::count(len + 1)
        }),
        "lset" => own.get_mut(a).map_or(Reply::error("ERR index out of range"), |element| {
            element.0 = b;
            OK
        }),
        "ltrim" => {
            *own = own.iter().take(b + 1).skip(a).copied().collect();
            OK
        }
        "lpop" => name(&own.remove(0)),
        "rpoplpush" => {
            other.insert(0, own.remove(len - 1));
            name(&other[0])
        }
        "spop" => name(&own.remove(own.iter().position(|it| name(it) == *actual).unwrap_or(0))),
        "zpopmin" => Reply::Array(
            own.drain(..len.min(1)).flat_map(|it| [name(&it), Reply::Double(it.1 as f64)]).collect(),
        ),
        "zremrangebyscore" => Reply::count(own.extract_if(.., |it| (a..=b).contains(&it.1)).count()),
        "del" => Reply::count(!std::mem::take(own).is_empty()),
        "rename" => {
            *other = std::mem::take(own);
            OK
        }
        "copy" => {
            other.clone_from(own);
            Reply::Integer(1)
        }
        _ => panic!("the model lacks {command}"),
    }
}
