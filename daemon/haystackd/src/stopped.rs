//! The warning about data loss or unavailability that follows a clean stop.

use haystack_core::node::Outlook;
use haystack_wire::ids::GroupId;

/// The maximum number of groups that a warning lists by name. Beyond that, it gives only their count.
const NAMED: usize = 8;

/// The warning for a stop that loses or endangers data. `alone` means that the cluster has no other daemon.
pub(crate) fn sentence(alone: bool, groups: &[(GroupId, Outlook)]) -> Option<String> {
    if alone {
        return Some("This was the only daemon of the cluster: its data is lost".to_owned());
    }
    let lost = with(groups, Outlook::Lost);
    let last = with(groups, Outlook::LastMajority);
    let all = groups.len();
    let mut said = String::new();
    if !lost.is_empty() {
        said += &format!(
            " DATA MAY BE LOST: this stop removes the majority of {}, so writes there fail. Keep \
             the other daemons running, and run `haystackctl recover` to continue from their replicas, which may \
             lack the latest writes.",
            which(&lost, all)
        );
    }
    if !last.is_empty() {
        said += &format!(
            " ONE MORE STOP WOULD LOSE DATA: only a bare majority remains for {}. Keep the other daemons running \
             until `haystackctl rolling-check --wait` allows the next stop; if there are too few to replace this \
             one, start it again.",
            which(&last, all)
        );
    }
    said.trim_start().strip_suffix('.').map(str::to_owned)
}

/// The stop warning for a durable node, whose stop affects only availability.
pub(crate) fn durable_sentence(alone: bool, groups: &[(GroupId, Outlook)]) -> Option<String> {
    let unavailable = with(groups, Outlook::Lost);
    (!alone && !unavailable.is_empty()).then(|| {
        format!(
            "This stop removes the majority of {}, so requests there fail until enough nodes are started again. This \
             node's data stays on disk",
            which(&unavailable, groups.len())
        )
    })
}

fn with(groups: &[(GroupId, Outlook)], wanted: Outlook) -> Vec<GroupId> {
    groups.iter().filter(|(_, outlook)| *outlook == wanted).map(|(id, _)| *id).collect()
}

/// Describes `groups` for a warning, by name or by count. `all` is the total number of groups on this node.
fn which(groups: &[GroupId], all: usize) -> String {
    let name = |group: &GroupId| match *group {
        GroupId::DIRECTORY => "the directory".to_owned(),
        partition => format!("partition {partition}"),
    };
    if groups.len() == all && all > 1 {
        return "all partitions on this node".to_owned();
    }
    if groups.len() <= NAMED {
        return groups.iter().map(name).collect::<Vec<_>>().join(", ");
    }
    format!("{} of {all} partitions on this node", groups.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(outlooks: &[Outlook]) -> String {
        let groups: Vec<_> = (0..).map(GroupId).zip(outlooks.iter().copied()).collect();
        sentence(false, &groups).unwrap_or_default()
    }

    #[test]
    fn safe_stop_gives_no_warning() {
        assert_eq!(said(&[Outlook::Fine, Outlook::Fine]), "");
        assert!(sentence(true, &[]).unwrap().contains("the only daemon"));
    }

    #[test]
    fn stop_warns_of_actual_and_imminent_data_loss() {
        let last = said(&[Outlook::Fine, Outlook::LastMajority]);
        assert!(
            last.contains("ONE MORE STOP WOULD LOSE DATA: only a bare majority remains for partition 1."),
            "{last}"
        );
        assert!(!last.contains("DATA MAY BE LOST"), "{last}");
        let lost = said(&[Outlook::Lost, Outlook::Lost]);
        assert!(
            lost.contains("DATA MAY BE LOST: this stop removes the majority of all partitions"),
            "{lost}"
        );
        assert!(lost.contains("haystackctl recover`") && !lost.contains("ONE MORE STOP"), "{lost}");
        let both = said(&[Outlook::Lost, Outlook::LastMajority, Outlook::Fine]);
        assert!(both.contains("of the directory, so") && both.contains("remains for partition 1."), "{both}");
        let many = said(&[[Outlook::Lost; 9].as_slice(), &[Outlook::Fine]].concat());
        assert!(many.contains("the majority of 9 of 10 partitions"), "{many}");
    }
}
