//! Reports the status of pending bootstrap proposals, and aborts them.
//!
//! A grant is released only when the proposal is declared dead by its proposer, by a listed node that never granted it, or
//! by a successor of either. That node never grants the proposal afterwards. An administrator can also make a node abandon
//! its grant if it cannot learn the outcome. If the proposal succeeded anyway, that node has no vote and must be restarted.
//!
//! While a node holds one grant, it stays silent about other proposals. A refusal is permanent, and would reject proposals
//! that could succeed later.

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::{BootstrapProposal, DirectoryMessage, ListId, ProposalStatus};

use super::super::identity_file::{Grant, Intent, list_id};
use super::{Bootstrap, Discovery, Phase};

/// How many bootstraps one process may abandon. Each requires an administrator's command, so the limit is rarely
/// reached.
const GIVEN_UP_MAX: usize = 64;

impl Bootstrap {
    pub(super) fn on_query(&mut self, from: NodeId, id: ListId, subject: NodeId, proposer: NodeId) {
        if !self.identity.knows(subject) {
            return;
        }
        let mut founded = None;
        let status = match &self.identity.grant {
            Grant::Founded { list } if list_id(list) == id => {
                founded = Some(list.clone());
                ProposalStatus::Founded
            }
            Grant::Granted { list, by } if list_id(list) == id => {
                if subject == proposer {
                    // Proposals from before a restart were aborted at startup, so the running process made this
                    // proposal and is still collecting grants.
                    ProposalStatus::Counting
                } else if *by == subject {
                    ProposalStatus::Granted
                } else {
                    ProposalStatus::Unknown
                }
            }
            _ if subject == self.me.node && self.may_still_grant(id, proposer) => ProposalStatus::Unknown,
            _ => {
                // The proposal was never granted here, or was abandoned. Persist a refusal, so that it cannot be
                // granted after being reported as dead.
                if !self.identity.refused.contains(&id) {
                    self.identity.refuse(id);
                    self.save();
                }
                ProposalStatus::Dead
            }
        };
        self.send(from, DirectoryMessage::Status { list: id, subject, status, founded });
    }

    /// Whether this process may still grant the proposal, and so should not refuse it yet.
    fn may_still_grant(&self, list: ListId, proposer: NodeId) -> bool {
        self.phase == Phase::Seeking
            && !self.identity.refused.contains(&list)
            && self.seen.get(&proposer).is_some_and(|seen| seen.up)
    }

    pub(super) fn on_status(
        &mut self,
        now: Instant,
        id: ListId,
        subject: NodeId,
        status: ProposalStatus,
        founded: Option<BootstrapProposal>,
    ) {
        if status == ProposalStatus::Dead && self.proposal.as_ref().is_some_and(|list| list_id(list) == id) {
            self.proposal = None;
        }
        let Phase::Granted { list } = &self.phase else { return };
        if list_id(list) != id || !list.founders.iter().any(|founder| founder.node == subject) {
            return;
        }
        match (status, founded) {
            (ProposalStatus::Founded, Some(founded)) if founded == *list => self.on_founded(founded),
            (ProposalStatus::Dead, _) => {
                self.drop_grant(id);
                self.reconsider(now);
            }
            _ => {}
        }
    }

    /// Aborts this process's proposal. The abort is persisted before it is announced.
    pub(super) fn give_up(&mut self, list: BootstrapProposal) {
        let id = list_id(&list);
        self.drop_grant(id);
        let dead = DirectoryMessage::Status {
            list: id,
            subject: self.me.node,
            status: ProposalStatus::Dead,
            founded: None,
        };
        self.tell_all(&list, &dead);
    }

    pub(super) fn drop_grant(&mut self, list: ListId) {
        self.identity.grant = Grant::None;
        self.identity.refuse(list);
        self.save();
        self.enter(Phase::Seeking);
    }

    /// Abandons the cluster named in the identity file and its data, at an administrator's request.
    ///
    /// # Errors
    /// If a member of the cluster answers; the error says what to do.
    pub fn abandon(&mut self, now: Instant) -> Result<String, String> {
        let done = self.leave_old_cluster()?;
        self.is_ordered = true;
        // The other initial members learn of the order with the next introduction.
        self.announce();
        self.reconsider(now);
        Ok(done)
    }

    /// Whether this process is waiting for a reachable peer to confirm a proposal, or for its disk to record the commit.
    pub(super) fn is_bootstrapping(&self) -> bool {
        match &self.phase {
            // Queries go to the listed addresses. The proposer knows the outcome, and so does a founder in the cluster.
            Phase::Granted { list } => list.founders.iter().any(|founder| {
                self.seen_at(founder.addr).is_some_and(|seen| {
                    seen.up
                        && seen.info.node == founder.node
                        && (founder.node == list.proposer || seen.cluster == Some(list.cluster))
                })
            }),
            Phase::Member { .. } => self.cluster().is_none(),
            Phase::Seeking | Phase::Counting { .. } | Phase::Standby { .. } => false,
        }
    }

    fn leave_old_cluster(&mut self) -> Result<String, String> {
        let was_rejoining = self.intent == Intent::Rejoin;
        if was_rejoining {
            self.intent = Intent::Any;
        }
        match &self.phase {
            // The same order may have reached another founder first, and started this bootstrap. Withdrawing the grant
            // would cost this process its vote, while keeping a grant is always safe.
            _ if self.is_bootstrapping() => {
                Ok("there is no old data here; bootstrap has already started".to_owned())
            }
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
                if let Grant::Founded { list } | Grant::Granted { list, .. } = &self.identity.grant {
                    let ours = list.founders.iter().any(|founder| founder.node == self.me.node);
                    if ours {
                        self.given_up.push(list.cluster);
                    }
                    let list = list_id(list);
                    self.identity.refuse(list);
                }
                self.identity.grant = Grant::None;
                self.discovery = Discovery::default();
                self.save();
                self.enter(Phase::Seeking);
                Ok("abandoned the old cluster; bootstrap starts once every daemon has abandoned it"
                    .to_owned())
            }
        }
    }
}
