//! `LCS`, the longest common subsequence of two strings.

mod table;

use bytes::Bytes;

use crate::buffer::{WriteBuffer, costs};
use crate::context::integer;
use crate::family::Access::Read;
use crate::family::{Definition, Keys, LENGTH, Request, command};
use crate::protocol::{Reply, SYNTAX, WRONG_TYPE, lowercase};
use table::{Match, Table};

/// The most cells in a table, which has a row and a column more than its strings have bytes. Redis allows as many by
/// default. They take 16 MiB here, or twice that if one string is short.
const CELLS_MAX: usize = 1 << 27;
/// Passing over one byte of the strings takes as long as filling this many bytes of the table.
const WORK_PER_BYTE: usize = 16;
/// The elements that one match adds to a reply: itself, two ranges with their ends, and its length.
const MATCH_ELEMENTS: usize = 8;

// Long strings are read only once their lengths have passed the limit.
pub(super) static COMMANDS: &[Definition] =
    &[command("lcs", -3, Read, LENGTH, lcs).with_keys(Keys::Between(1, 2))];

#[derive(Default)]
struct Options {
    wants_len: bool,
    wants_matches: bool,
    wants_match_lens: bool,
    match_len_min: usize,
}

impl Options {
    fn parse(words: &[Bytes]) -> Result<Self, Reply> {
        let mut options = Self::default();
        let mut rest = words.iter();
        while let Some(word) = rest.next() {
            match &*lowercase(word) {
                b"len" => options.wants_len = true,
                b"idx" => options.wants_matches = true,
                b"withmatchlen" => options.wants_match_lens = true,
                b"minmatchlen" => {
                    options.match_len_min = integer(rest.next().ok_or(SYNTAX)?)?.try_into().unwrap_or(0)
                }
                _ => return Err(SYNTAX),
            }
        }
        if options.wants_len && options.wants_matches {
            return Err(Reply::error("ERR If you want both the length and indexes, please just use IDX."));
        }
        Ok(options)
    }

    fn describe(&self, &Match { starts, len }: &Match) -> Reply {
        let ranges = starts.map(|start| Reply::Array([start, start + len - 1].map(Reply::count).into()));
        Reply::Array(ranges.into_iter().chain(self.wants_match_lens.then(|| Reply::count(len))).collect())
    }
}

fn string_len(buffer: &mut WriteBuffer, key: &Bytes) -> Result<usize, Reply> {
    match buffer.string_len(key) {
        Err(error) if error == WRONG_TYPE => {
            Err(Reply::error("ERR The specified keys must contain string values"))
        }
        len => len.map(Option::unwrap_or_default),
    }
}

fn lcs(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    // Both keys are asked for before either can interrupt the command, so that one read serves both.
    let [first, second] = [0, 1].map(|at| string_len(buffer, &request.keys[at]));
    let lens = [first?, second?];
    let options = Options::parse(&request.words[3..])?;
    if (lens[0] + 1).saturating_mul(lens[1] + 1) > CELLS_MAX {
        return Err(Reply::error(
            "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len",
        ));
    }
    let table_bytes = Table::bytes(lens);
    buffer.allocate(table_bytes)?;
    buffer.spend(0, (table_bytes + WORK_PER_BYTE * (lens[0] + lens[1])) as u64)?;

    let [first, second] = [0, 1].map(|at| buffer.string(&request.keys[at]));
    let [first, second] = [first?, second?].map(Option::unwrap_or_default);
    let mut matches = Table::new(&first, &second).matches();
    let len = Reply::count(matches.iter().map(|it| it.len).sum::<usize>());
    if options.wants_len {
        return Ok(len);
    }
    if !options.wants_matches {
        let parts = matches.iter().rev().flat_map(|it| &first[it.starts[0]..][..it.len]);
        return Ok(Reply::bulk(Vec::from_iter(parts.copied())));
    }
    matches.retain(|it| it.len >= options.match_len_min);
    buffer.allocate(matches.len() * MATCH_ELEMENTS * costs::REPLY_ELEMENT)?;
    let matches = Reply::Array(matches.iter().map(|it| options.describe(it)).collect());
    Ok(Reply::fields([("matches", matches), ("len", len)]))
}
