//! Encodes Redis commands, from their words or from a template.

use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use haystack_wire::rng::Rng;

use crate::Fallible;
use crate::keys::{VALUE, randomize, record_key};

/// The next `<unique>`. It starts high, so that all have the same length.
static UNIQUE: AtomicU64 = AtomicU64::new(10_000_000_000);

/// Encoded commands that are sent together.
#[derive(Default)]
pub(crate) struct Pipeline {
    pub(super) bytes: Vec<u8>,
    pub(crate) commands: usize,
}

impl Pipeline {
    pub(crate) fn push(&mut self, words: &[&[u8]]) {
        haystack_launcher::requests::command(words, &mut self.bytes);
        self.commands += 1;
    }
}

/// Expands templates. A template has commands separated by `; `, whose words are separated by spaces and may contain:
///
/// | Placeholder | Stands for |
/// |---|---|
/// | `<value>` | 100 constant bytes |
/// | `<noise:N>` | N random bytes, so that the resend guard never sees a pipeline twice |
/// | `<random:A..B>` | A random number from A to below B |
/// | `<record:A..B>` | The key of the record of `--fill` that has such a number |
/// | `<index>` | The template's position in its pipeline |
/// | `<unique>` | A number that is new in each expansion of a template |
/// | `<measurement>` | A number that is new for each encoder |
/// | `<client>` | The client's number |
/// | `<reply:N>` | Line N, from 0, of the replies to the operation's previous step |
pub(crate) struct Encoder {
    rng: Rng,
    measurement: u64,
    pub(crate) client: usize,
    pub(crate) reply: Vec<u8>,
}

impl Encoder {
    pub(crate) fn new() -> Self {
        let rng = Rng::from_u64(getrandom::u64().unwrap_or_default());
        Self { rng, measurement: UNIQUE.fetch_add(1, Ordering::Relaxed), client: 0, reply: Vec::new() }
    }

    /// A pipeline with the commands of these templates.
    pub(crate) fn pipeline(
        &mut self,
        templates: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Fallible<Pipeline> {
        let mut pipeline = Pipeline::default();
        for (index, template) in templates.into_iter().enumerate() {
            let unique = UNIQUE.fetch_add(1, Ordering::Relaxed);
            for command in template.as_ref().split("; ") {
                let words = command.split(' ').map(|word| self.expand(word, index, unique));
                let words = words.collect::<Fallible<Vec<_>>>()?;
                pipeline.push(&Vec::from_iter(words.iter().map(Vec::as_slice)));
            }
        }
        Ok(pipeline)
    }

    /// Replaces the placeholders in one word.
    pub(crate) fn expand(&mut self, mut word: &str, index: usize, unique: u64) -> Fallible<Vec<u8>> {
        let mut out = Vec::new();
        while let Some((before, rest)) = word.split_once('<')
            && let Some((placeholder, after)) = rest.split_once('>')
        {
            out.extend_from_slice(before.as_bytes());
            let start = out.len();
            match placeholder.split_once(':').unwrap_or((placeholder, "")) {
                ("value", "") => out.resize(start + VALUE, b'v'),
                ("noise", bytes) => {
                    out.resize(start + bytes.parse::<usize>()?, 0);
                    randomize(&mut out[start..], &mut self.rng);
                }
                ("random", range) => write!(out, "{}", self.draw(range)?)?,
                ("record", range) => write!(out, "{}", record_key(self.draw(range)?))?,
                ("index", "") => write!(out, "{index}")?,
                ("unique", "") => write!(out, "{unique}")?,
                ("measurement", "") => write!(out, "{}", self.measurement)?,
                ("client", "") => write!(out, "{}", self.client)?,
                ("reply", line) => {
                    let reply = String::from_utf8_lossy(&self.reply);
                    let line = reply.lines().nth(line.parse()?);
                    write!(out, "{}", line.ok_or_else(|| format!("unexpected reply {reply:?}"))?)?;
                }
                _ => return Err(format!("unknown placeholder <{placeholder}>").into()),
            }
            word = after;
        }
        out.extend_from_slice(word.as_bytes());
        Ok(out)
    }

    fn draw(&mut self, range: &str) -> Fallible<u64> {
        let (low, high) = range.split_once("..").ok_or_else(|| format!("expected A..B, not `{range}`"))?;
        let low: u64 = low.parse()?;
        Ok(low + self.rng.below(high.parse::<u64>()? - low))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_is_repeated_with_its_placeholders_replaced() {
        let mut encoder = Encoder { client: 7, reply: b"*1\r\n:5\r\n".to_vec(), ..Encoder::new() };
        let pipeline = encoder.pipeline(["A k<client>-<index>; B <random:3..4> <reply:1> >"; 2]).unwrap();
        let mut expected = Pipeline::default();
        for key in [b"k7-0", b"k7-1"] {
            expected.push(&[b"A", key]);
            expected.push(&[b"B", b"3", b":5", b">"]);
        }
        assert_eq!((pipeline.bytes, pipeline.commands), (expected.bytes, 4));
        assert!(encoder.pipeline(["GET <typo>"]).is_err());
    }
}
