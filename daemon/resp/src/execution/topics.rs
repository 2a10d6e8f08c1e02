//! A map by topic that finds the patterns which may match a channel.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_commands::glob;
use haystack_commands::pubsub::{Message, Party, Topic, TopicKind};

/// The work of one lookup, in the same unit as [`match_cost`]: comparisons of two bytes.
pub(crate) const LOOKUP_COST: usize = 64;

/// An upper bound on the work of matching a channel against a pattern.
pub(crate) fn match_cost(pattern: &[u8], channel: &[u8]) -> usize {
    let after_star = pattern.iter().position(|byte| *byte == b'*').map_or(0, |at| pattern.len() - at - 1);
    LOOKUP_COST + pattern.len() + after_star * channel.len()
}

/// The number of a topic's subscribers of each party. No number is 0.
#[derive(Debug, Default)]
pub(crate) struct Counts(Vec<(Party, u64)>);

impl Counts {
    pub(crate) fn entries(&self) -> &[(Party, u64)] {
        &self.0
    }

    pub(crate) fn add(&mut self, party: Party, count: u64) {
        match self.0.iter_mut().find(|(other, _)| *other == party) {
            Some((_, sum)) => *sum += count,
            None => self.0.extend((count > 0).then_some((party, count))),
        }
    }

    /// The subscribers that hear a publisher.
    pub(crate) fn hearing(&self, publisher: Party) -> u64 {
        self.0.iter().filter(|(party, _)| party.meets(publisher)).map(|(_, count)| count).sum()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Topics<T> {
    all: BTreeMap<Topic, T>,
    /// The patterns, by the length of their literal prefix and then by that prefix.
    patterns: BTreeMap<usize, BTreeMap<Vec<u8>, BTreeSet<Topic>>>,
    /// The number of topics of each kind.
    lens: [usize; 3],
}

impl<T: Default> Topics<T> {
    pub(crate) const fn all(&self) -> &BTreeMap<Topic, T> {
        &self.all
    }

    pub(crate) fn get_mut(&mut self, topic: &Topic) -> Option<&mut T> {
        self.all.get_mut(topic)
    }

    pub(crate) const fn len_of(&self, kind: TopicKind) -> usize {
        self.lens[kind as usize]
    }

    /// Changes a topic's value, which is the default if the topic is new. The topic is kept if `change` returns true.
    pub(crate) fn update(&mut self, topic: &Topic, change: impl FnOnce(&mut T) -> bool) {
        let existed = self.all.contains_key(topic);
        let exists = change(self.all.entry(topic.clone()).or_default());
        if !exists {
            self.all.remove(topic);
        }
        self.lens[topic.kind as usize] = self.len_of(topic.kind) + usize::from(exists) - usize::from(existed);
        if topic.kind != TopicKind::Pattern || exists == existed {
            return;
        }
        let prefix = glob::prefix(&topic.name);
        let same_length = self.patterns.entry(prefix.len()).or_default();
        let same_prefix = same_length.entry(prefix.clone()).or_default();
        if exists {
            same_prefix.insert(topic.clone());
        } else if same_prefix.remove(topic) && same_prefix.is_empty() {
            same_length.remove(&prefix);
            if same_length.is_empty() {
                self.patterns.remove(&prefix.len());
            }
        }
    }

    /// The patterns whose literal prefix the channel begins with.
    pub(crate) fn candidates(&self, channel: &Topic) -> impl Iterator<Item = &Topic> {
        let lengths = ..if channel.kind == TopicKind::Channel { channel.name.len() + 1 } else { 0 };
        self.patterns
            .range(lengths)
            .filter_map(|(len, prefixes)| prefixes.get(&channel.name[..*len]))
            .flatten()
    }

    /// An upper bound on the work of the lookups in [`Self::candidates`].
    pub(crate) fn lookup_cost(&self) -> usize {
        LOOKUP_COST * (1 + self.patterns.len())
    }
}

impl Topics<Counts> {
    /// The names of one kind that begin with a prefix, in order, each with its subscribers.
    pub(crate) fn names(&self, kind: TopicKind, prefix: &[u8]) -> impl Iterator<Item = (&Bytes, &Counts)> {
        self.all
            .range(Topic::new(kind, prefix)..)
            .take_while(move |(topic, _)| topic.kind == kind && topic.name.starts_with(prefix))
            .map(|(topic, counts)| (&topic.name, counts))
    }

    /// The subscribers of a topic that hear a publisher.
    pub(crate) fn count(&self, topic: &Topic, publisher: Party) -> u64 {
        self.all.get(topic).map_or(0, |counts| counts.hearing(publisher))
    }

    pub(crate) fn add(&mut self, topic: &Topic, party: Party, count: u64) {
        self.update(topic, |counts| {
            counts.add(party, count);
            !counts.0.is_empty()
        });
    }

    /// Takes back what [`Self::add`] has added.
    pub(crate) fn subtract(&mut self, topic: &Topic, party: Party, count: u64) {
        self.update(topic, |Counts(counts)| {
            counts.retain_mut(|(other, sum)| {
                *sum -= if *other == party { count } else { 0 };
                *sum > 0
            });
            !counts.is_empty()
        });
    }

    /// The subscribers that get a message by its channel or a pattern. Patterns are left out once the budget is spent.
    pub(super) fn receivers(&self, Message { channel, publisher, .. }: &Message, budget: &mut usize) -> u64 {
        let mut spend = |cost: usize| {
            *budget = budget.saturating_sub(cost);
            *budget > 0
        };
        let candidates = spend(self.lookup_cost()).then(|| self.candidates(channel)).into_iter().flatten();
        let matching = candidates
            .take_while(|pattern| spend(match_cost(&pattern.name, &channel.name)))
            .filter(|pattern| glob::matches(&pattern.name, &channel.name));
        matching.chain([channel]).map(|topic| self.count(topic, *publisher)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_is_matched_only_against_patterns_with_its_prefix() {
        let mut topics = Topics::<Counts>::default();
        let patterns = ["*", "a*", "a*x", "ab", "abc*", "b*"]
            .map(|name| Topic::new(TopicKind::Pattern, name.as_bytes()));
        patterns.iter().for_each(|pattern| topics.add(pattern, Party::ANYONE, 2));
        let channel = Topic::new(TopicKind::Channel, b"ab");
        assert!(topics.candidates(&channel).eq(&patterns[..4]));
        let message = Message { channel, publisher: Party::ANYONE, payload: Bytes::new() };
        assert_eq!([10_000, 0].map(|mut budget| topics.receivers(&message, &mut budget)), [6, 0]);
        assert_eq!(topics.candidates(&Topic::new(TopicKind::Shard, b"ab")).count(), 0);
        patterns.iter().for_each(|pattern| topics.subtract(pattern, Party::ANYONE, 2));
        assert!(topics.all.is_empty() && topics.patterns.is_empty());
    }
}
