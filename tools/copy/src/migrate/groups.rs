//! Reads the consumer groups of one stream from Redis, one bounded command at a time.
//!
//! `XINFO STREAM FULL` gives absolute times but has no pages, and `XPENDING` has pages but gives idle times. Each page
//! therefore begins with an entry whose absolute time is known, which reveals the server's clock at that page.

use bytes::Bytes;
use haystack_elements::{has_valid_names, parse_id};
use haystack_wire::layout::part::PART_ROWS_MAX;
use haystack_wire::layout::stream::Id;
use haystack_wire::layout::stream::groups::{Consumer, Group, NAME_BYTES_MAX, Pending, Prefix, Record};
use redis::{Cmd, Value};

use super::reply::{Facts, decode};
use super::report::{Cause, Problem};
use super::server::command;

/// A command that remains to be sent.
enum Step {
    /// All groups and consumers, and the first pending entry of each group.
    Full,
    /// Redis 5 lacks the former, and needs these two instead.
    Groups,
    Consumers(Bytes),
    Pending(Page),
}

/// The next page of a group's pending entries.
struct Page {
    group: Bytes,
    /// The ID and delivery time of the page's first entry, if they are known.
    anchor: Option<(Id, u64)>,
    /// Whether that entry was on the previous page.
    is_continued: bool,
    /// The number of entries still to be read, by the group's own count. It ends the read of a growing list.
    left: u64,
}

pub(super) struct Groups {
    /// The next step is the last.
    steps: Vec<Step>,
    /// What has been read, and not been taken.
    pub(super) records: Vec<Record>,
}

impl Groups {
    pub(super) fn new(has_full_info: bool) -> Self {
        Self { steps: vec![if has_full_info { Step::Full } else { Step::Groups }], records: Vec::new() }
    }

    /// The next command, or `None` once everything has been read.
    pub(super) fn command(&self, key: &[u8]) -> Option<Cmd> {
        Some(match self.steps.last()? {
            Step::Full => command("XINFO STREAM", key, &["FULL", "COUNT", "1"]),
            Step::Groups => command("XINFO GROUPS", key, &[]),
            Step::Consumers(group) => command("XINFO CONSUMERS", key, &[]).arg(&group[..]).clone(),
            Step::Pending(Page { group, anchor, .. }) => {
                let first = anchor.map_or_else(Id::default, |(id, _)| id).to_string();
                command("XPENDING", key, &[]).arg((&group[..], first, "+", PART_ROWS_MAX)).clone()
            }
        })
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether the records can become a part: they are many, and no record that sorts before them can follow.
    pub(super) fn has_part(&self) -> bool {
        self.records.len() >= PART_ROWS_MAX && matches!(self.steps.last(), Some(Step::Pending(_)) | None)
    }

    /// Handles the reply to [`Self::command`], at about the Unix time `now_ms`.
    pub(super) fn handle(&mut self, reply: Value, now_ms: u64) -> Result<(), Problem> {
        match self.steps.pop() {
            Some(Step::Full) => self.add_groups(Facts::new(reply)?.take("groups")?, now_ms)?,
            Some(Step::Groups) => self.add_groups(decode(reply)?, now_ms)?,
            Some(Step::Consumers(group)) => self.add_consumers(&group, decode(reply)?, now_ms)?,
            Some(Step::Pending(page)) => return self.add_pending(page, decode(reply)?, now_ms),
            None => {}
        }
        if self.records.iter().all(has_valid_names) {
            return Ok(());
        }
        Err(Cause::ConsumerGroups.with(format!("a name exceeds {NAME_BYTES_MAX} bytes")))
    }

    fn add_groups(&mut self, groups: Vec<Value>, now_ms: u64) -> Result<(), Problem> {
        let mut pages = Vec::new();
        for group in groups {
            let mut facts = Facts::new(group)?;
            let name = Bytes::from(facts.take::<Vec<u8>>("name")?);
            let last_id = id(&facts.take::<String>("last-delivered-id")?)?;
            let entries_read = facts.take::<Option<i64>>("entries-read")?.and_then(|it| it.try_into().ok());
            self.records.push(Record::Group(Group { name: name.clone(), last_id, entries_read }));
            match facts.take("consumers")? {
                Value::Array(consumers) => self.add_consumers(&name, consumers, now_ms)?,
                _ => self.steps.push(Step::Consumers(name.clone())),
            }
            let (left, anchor) = match facts.take("pending")? {
                Value::Array(first) => {
                    let first = first.into_iter().next().map(pending_entry).transpose()?;
                    (facts.take("pel-count")?, first.map(|(id, _, delivered_ms, _)| (id, delivered_ms)))
                }
                count => (decode(count)?, None),
            };
            pages.extend((left > 0).then_some(Page { group: name, anchor, is_continued: false, left }));
        }
        // The pages come last, and in the order of their rows.
        pages.sort_by_cached_key(|page| Prefix::pending(&page.group).name(&[]));
        self.steps.splice(..0, pages.into_iter().rev().map(Step::Pending));
        Ok(())
    }

    fn add_consumers(&mut self, group: &Bytes, consumers: Vec<Value>, now_ms: u64) -> Result<(), Problem> {
        for consumer in consumers {
            let mut facts = Facts::new(consumer)?;
            let idle_ms = facts.take::<Option<u64>>("idle")?.unwrap_or(0);
            let seen_ms = facts.take::<Option<u64>>("seen-time")?.unwrap_or(now_ms.saturating_sub(idle_ms));
            // Before Redis 7.2, one time stands for both.
            let active_ms =
                facts.take::<Option<i64>>("active-time")?.map_or(Some(seen_ms), |ms| ms.try_into().ok());
            let name = facts.take::<Vec<u8>>("name")?.into();
            self.records.push(Record::Consumer(Consumer { group: group.clone(), name, seen_ms, active_ms }));
        }
        Ok(())
    }

    fn add_pending(&mut self, mut page: Page, entries: Vec<Value>, mut now_ms: u64) -> Result<(), Problem> {
        let anchor = page.anchor;
        let left = page.left;
        for entry in entries {
            let (id, consumer, idle_ms, deliveries) = pending_entry(entry)?;
            if let Some((_, delivered_ms)) = anchor.filter(|(first, _)| *first == id) {
                now_ms = delivered_ms.saturating_add(idle_ms);
                if page.is_continued {
                    continue;
                }
            }
            let group = page.group.clone();
            let delivered_ms = now_ms.saturating_sub(idle_ms);
            self.records.push(Record::Pending(Pending { group, id, consumer, delivered_ms, deliveries }));
            page.anchor = Some((id, delivered_ms));
            page.left = page.left.saturating_sub(1);
        }
        if page.left == left {
            return Err(Cause::Changed.with(format!("a group has lost {left} pending entries")));
        }
        self.steps.extend((page.left > 0).then_some(Step::Pending(Page { is_continued: true, ..page })));
        Ok(())
    }
}

fn id(text: &str) -> Result<Id, Problem> {
    parse_id(text).ok_or_else(|| Cause::Unreadable.with("unexpected reply"))
}

/// The ID, the consumer, a time and the number of deliveries.
fn pending_entry(entry: Value) -> Result<(Id, Bytes, u64, u64), Problem> {
    let (text, consumer, ms, deliveries): (String, Vec<u8>, i64, u64) = decode(entry)?;
    Ok((id(&text)?, consumer.into(), ms.max(0) as u64, deliveries))
}
