//! Reports the status of pending bootstrap proposals, and aborts them.

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::{DirectoryMessage, FoundingList, ListId, Testimony};

use super::super::life::{Grant, Intent, list_id};
use super::{Bootstrap, Discovery, Phase};

/// How many bootstraps one process may abandon. Each requires an administrator's command, so the limit is rarely
/// reached.
const GIVEN_UP_MAX: usize = 64;

impl Bootstrap {
    pub(super) fn on_query(&mut self, from: NodeId, id: ListId, subject: NodeId, proposer: NodeId) {
        if !self.life.knows(subject) {
            return;
        }
        let mut founded = None;
        let testimony = match &self.life.grant {
            Grant::Founded { list } if list_id(list) == id => {
                founded = Some(list.clone());
                Testimony::Founded
            }
            Grant::Granted { list, by } if list_id(list) == id => {
                if subject == proposer {
                    // Proposals from before a restart were aborted at startup, so the running process made this
                    // proposal and is still collecting grants.
                    Testimony::Counting
                } else if *by == subject {
                    Testimony::Granted
                } else {
                    Testimony::Unknown
                }
            }
            _ if subject == self.me.node && self.may_still_grant(id, proposer) => Testimony::Unknown,
            _ => {
                // The proposal was never granted here, or was abandoned. Persist a refusal, so that it cannot be
                // granted after being reported as dead.
                if !self.life.refused.contains(&id) {
                    self.life.refuse(id);
                    self.save();
                }
                Testimony::Dead
            }
        };
        self.send(from, DirectoryMessage::Testify { list: id, subject, testimony, founded });
    }

    /// Whether this process may still grant the proposal, and so should not refuse it yet.
    fn may_still_grant(&self, list: ListId, proposer: NodeId) -> bool {
        self.phase == Phase::Seeking
            && !self.life.refused.contains(&list)
            && self.seen.get(&proposer).is_some_and(|seen| seen.up)
    }

    pub(super) fn on_testify(
        &mut self,
        now: Instant,
        id: ListId,
        subject: NodeId,
        testimony: Testimony,
        founded: Option<FoundingList>,
    ) {
        if testimony == Testimony::Dead && self.proposal.as_ref().is_some_and(|list| list_id(list) == id) {
            self.proposal = None;
        }
        let Phase::Granted { list } = &self.phase else { return };
        if list_id(list) != id || !list.founders.iter().any(|founder| founder.node == subject) {
            return;
        }
        match (testimony, founded) {
            (Testimony::Founded, Some(founded)) if founded == *list => self.on_founded(founded),
            (Testimony::Dead, _) => {
                self.drop_grant(id);
                self.reconsider(now);
            }
            _ => {}
        }
    }

    /// Aborts this process's proposal. The abort is persisted before it is announced.
    pub(super) fn give_up(&mut self, list: FoundingList) {
        let id = list_id(&list);
        self.drop_grant(id);
        let dead = DirectoryMessage::Testify {
            list: id,
            subject: self.me.node,
            testimony: Testimony::Dead,
            founded: None,
        };
        self.tell_all(&list, &dead);
    }

    pub(super) fn drop_grant(&mut self, list: ListId) {
        self.life.grant = Grant::None;
        self.life.refuse(list);
        self.save();
        self.enter(Phase::Seeking);
    }

    /// Abandons the cluster named in the identity file and its data, at an administrator's request.
    ///
    /// # Errors
    /// If a member of the cluster answers; the error says what to do.
    pub fn abandon(&mut self, now: Instant) -> Result<String, String> {
        let was_rejoining = self.intent == Intent::Rejoin;
        if was_rejoining {
            self.intent = Intent::Any;
        }
        match &self.phase {
            Phase::Seeking if was_rejoining => {
                Ok("abandoned the old cluster; bootstrap starts once all founders are ready".to_owned())
            }
            Phase::Member { .. } => {
                Err("this daemon is a member of a running cluster: there is nothing to abandon".to_owned())
            }
            Phase::Standby { cluster } if self.reachable_members(*cluster) > 0 => Err(format!(
                "cluster {} is still running: {} of its members answer. To discard its data, stop them first",
                cluster.short(),
                self.reachable_members(*cluster)
            )),
            Phase::Seeking | Phase::Counting { .. } => {
                Ok("there is no old data here; bootstrap starts once all founders are ready".to_owned())
            }
            Phase::Standby { .. } | Phase::Granted { .. } if self.given_up.len() >= GIVEN_UP_MAX => {
                Err("this process has abandoned too many bootstrap attempts: restart this daemon".to_owned())
            }
            Phase::Standby { .. } | Phase::Granted { .. } => {
                if let Grant::Founded { list } | Grant::Granted { list, .. } = &self.life.grant {
                    let ours = list.founders.iter().any(|founder| founder.node == self.me.node);
                    if ours {
                        self.given_up.push(list.cluster);
                    }
                    let list = list_id(list);
                    self.life.refuse(list);
                }
                self.life.grant = Grant::None;
                self.discovery = Discovery::default();
                self.save();
                self.enter(Phase::Seeking);
                self.reconsider(now);
                Ok("abandoned the old cluster; bootstrap starts once every daemon has abandoned it"
                    .to_owned())
            }
        }
    }
}
