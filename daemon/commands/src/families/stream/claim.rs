//! `XCLAIM` and `XAUTOCLAIM`, which give pending entries to another consumer.

use bytes::Bytes;
use haystack_wire::layout::stream::groups::{Group, Pending, Prefix};
use haystack_wire::layout::stream::{self, Id};
use haystack_wire::message::data::parse_number;
use haystack_wire::message::rows::{End, Index};

use super::group::{self, Member, gather};
use super::{Page, id_reply, ids, open, rank};
use crate::buffer::{Collection, Need, WriteBuffer};
use crate::family::Request;
use crate::protocol::{Reply, SYNTAX, echoed, lowercase};

const DEFAULT_COUNT: u64 = 100;
/// `XAUTOCLAIM` examines this many pending entries for each one that it may claim.
const EXAMINED_PER_CLAIM: u64 = 10;
const COUNT_MAX: i64 = i64::MAX / 16;

pub(super) fn prefetch_claimed(words: &[Bytes], need: &mut Need) {
    group::prefetch(need, &words[2], Some(&words[3]), &words[5..]);
}

pub(super) fn prefetch_member(words: &[Bytes], need: &mut Need) {
    group::prefetch(need, &words[2], Some(&words[3]), &[]);
}

fn parse_argument(word: &[u8], what: &str, command: &str) -> Result<i64, Reply> {
    parse_number(word).ok_or_else(|| Reply::error(format!("ERR Invalid {what} argument for {command}")))
}

fn find(request: &Request, stream: &mut Collection<'_>) -> Result<Group, Reply> {
    let words = &request.words;
    group::find(stream, &words[2])?.ok_or_else(|| group::no_key_or_group(&words[1], &words[2], ""))
}

/// Which entries to claim, and how.
#[derive(Default)]
struct Terms {
    now_ms: u64,
    idle_ms_min: u64,
    delivered_ms: Option<u64>,
    deliveries: Option<u64>,
    is_forced: bool,
    omits_fields: bool,
    last_id: Id,
}

impl Terms {
    fn parse(request: &Request, command: &str) -> Result<Self, Reply> {
        let idle_ms_min =
            parse_argument(&request.words[4], "min-idle-time", command)?.try_into().unwrap_or(0);
        Ok(Self { now_ms: request.context.unix_ms, idle_ms_min, ..Self::default() })
    }

    fn parse_xclaim_options(&mut self, mut words: &[Bytes]) -> Result<(), Reply> {
        while let Some(name) = words.split_off_first() {
            let number = |word, option: &str| parse_argument(word, &format!("{option} option"), "XCLAIM");
            match (&*lowercase(name), words.first()) {
                (b"force", _) => self.is_forced = true,
                (b"justid", _) => self.omits_fields = true,
                (option @ (b"idle" | b"time" | b"retrycount" | b"lastid"), Some(value)) => {
                    words = &words[1..];
                    match option {
                        b"idle" => self.delivered_ms = self.now_ms.checked_sub_signed(number(value, "IDLE")?),
                        b"time" => self.delivered_ms = number(value, "TIME")?.try_into().ok(),
                        b"retrycount" => self.deliveries = number(value, "RETRYCOUNT")?.try_into().ok(),
                        _ => self.last_id = ids::parse(value)?,
                    }
                }
                _ => return Err(Reply::error(format!("ERR Unrecognized XCLAIM option '{}'", echoed(name)))),
            }
        }
        Ok(())
    }

    fn is_due(&self, pending: &Pending) -> bool {
        self.now_ms.saturating_sub(pending.delivered_ms) >= self.idle_ms_min
    }

    /// An entry's part of the reply, if the stream has the entry. Its fields are read only if they may be needed.
    fn entry(
        &self,
        stream: &mut Collection<'_>,
        page: &mut Page,
        (id, may_claim): (Id, bool),
    ) -> Result<Option<Reply>, Reply> {
        if may_claim && !self.omits_fields {
            return page.find(stream, id);
        }
        let below = rank(stream, Some(id), 0);
        let until = rank(stream, ids::next(id), 0)?;
        Ok((below? < until).then(|| id_reply(id)))
    }

    /// Gives an entry to the consumer.
    fn claim(&self, stream: &mut Collection<'_>, member: &mut Member, id: Id, old: Option<&Pending>) {
        let counted = old.map_or(1, |old| old.deliveries).saturating_add((!self.omits_fields).into());
        let mut new = member.delivery(id, self.deliveries.unwrap_or(counted.min(stream::COUNT_MAX)));
        new.delivered_ms = self.delivered_ms.unwrap_or(u64::MAX).min(self.now_ms);
        group::set_pending(stream, old, &new);
    }

    fn takes(&self, pending: Option<&Pending>) -> bool {
        pending.map_or(self.is_forced, |pending| self.is_due(pending))
    }
}

/// Reads the entries with these IDs, each with whether it may be claimed, until the reply is full.
fn read_entries(
    stream: &mut Collection<'_>,
    terms: &Terms,
    member: &Member,
    page: &mut Page,
    wanted: impl Iterator<Item = (Id, bool)>,
) -> Result<Vec<Option<Reply>>, Reply> {
    gather(wanted.map_while(|it| (!it.1 || page.admits(member)).then(|| terms.entry(stream, page, it))))
}

pub(super) fn xclaim(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let words = &request.words;
    let mut page = Page::new(buffer);
    let stream = &mut open(request, buffer, 1)?;
    let mut group = find(request, stream)?;
    let mut terms = Terms::parse(request, "XCLAIM")?;
    let ids = Vec::from_iter(words[5..].iter().map_while(|word| ids::parse(word).ok()));
    terms.parse_xclaim_options(&words[5 + ids.len()..])?;
    let mut member = Member::open(stream, &group, &words[3], terms.now_ms)?;
    let pending = gather(ids.iter().map(|id| group::pending(stream, &group, *id)))?;
    let wanted = ids.iter().zip(&pending).map(|(id, pending)| (*id, terms.takes(pending.as_ref())));
    let entries = read_entries(stream, &terms, &member, &mut page, wanted)?;
    let mut claimed = Vec::new();
    for (id, entry) in ids.into_iter().zip(entries) {
        // An ID may be repeated, so the row is read again.
        match (group::pending(stream, &group, id)?, entry) {
            (Some(pending), None) => group::remove_pending(stream, &pending),
            (old, Some(entry)) if terms.takes(old.as_ref()) => {
                terms.claim(stream, &mut member, id, old.as_ref());
                claimed.push(entry);
            }
            _ => {}
        }
    }
    if terms.last_id > group.last_id {
        group.last_id = terms.last_id;
        stream.replace(Index::Names, group.row());
    }
    let events = member.save(stream);
    buffer.report(&request.keys[0], events);
    Ok(Reply::Array(claimed))
}

pub(super) fn xautoclaim(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let words = &request.words;
    let mut page = Page::new(buffer);
    let mut terms = Terms::parse(request, "XAUTOCLAIM")?;
    let first = ids::parse_bound(&words[5], End::Front)?;
    let mut count = DEFAULT_COUNT;
    let mut options = &words[6..];
    while let Some(name) = options.split_off_first() {
        match (&*lowercase(name), options) {
            (b"count", [value, rest @ ..]) => {
                let value = parse_number(value).filter(|count| (1..=COUNT_MAX).contains(count));
                count = value.ok_or(Reply::error("ERR COUNT must be > 0"))?.unsigned_abs();
                options = rest;
            }
            (b"justid", _) => terms.omits_fields = true,
            _ => return Err(SYNTAX),
        }
    }
    let stream = &mut open(request, buffer, 1)?;
    let group = find(request, stream)?;
    let mut member = Member::open(stream, &group, &words[3], terms.now_ms)?;
    let count = count.min(page.room);
    // Without a minimum idle time, every examined entry counts. One more row gives the cursor.
    let examined = if terms.idle_ms_min == 0 { count } else { count * EXAMINED_PER_CLAIM };
    let subkeys = group::between(&Prefix::pending(&group.name), first, ids::LAST);
    let pending = Vec::from_iter(group::rows(stream, subkeys, examined + 1)?.iter().map(Pending::from_row));
    // A lost entry counts like a claimed one, so the search ends no later than at the last due entry that may be claimed.
    let mut due = 0;
    let candidates = pending.iter().take(examined as usize).take_while(|pending| {
        let has_room = due < count;
        due += u64::from(terms.is_due(pending));
        has_room
    });
    let wanted = candidates.map(|pending| (pending.id, terms.is_due(pending)));
    let entries = read_entries(stream, &terms, &member, &mut page, wanted)?;
    let mut claimed = Vec::new();
    let mut lost = Vec::new();
    let mut passed = 0;
    for (old, entry) in pending.iter().zip(entries) {
        if (claimed.len() + lost.len()) as u64 == count {
            break;
        }
        passed += 1;
        match entry {
            None => {
                group::remove_pending(stream, old);
                lost.push(id_reply(old.id));
            }
            Some(entry) if terms.is_due(old) => {
                terms.claim(stream, &mut member, old.id, Some(old));
                claimed.push(entry);
            }
            Some(_) => {}
        }
    }
    let events = member.save(stream);
    buffer.report(&request.keys[0], events);
    let cursor = id_reply(pending.get(passed).map(|next| next.id).unwrap_or_default());
    Ok(Reply::Array(vec![cursor, Reply::Array(claimed), Reply::Array(lost)]))
}
