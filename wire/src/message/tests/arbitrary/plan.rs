//! Strategies for views, plans, admin requests and settings.

use super::*;
use crate::message::plan::{Order, Plan, PlanId, PlanStatus, Plans, Purpose, Settings};
use crate::message::view::{Change, Division, GroupReport, Progress, ViewMessage, ViewStart};

fn id() -> impl Strategy<Value = PlanId> {
    counter().prop_map(PlanId)
}

fn replicas() -> BoxedStrategy<Vec<NodeId>> {
    vec(node(), 0..=REPLICAS_LIMIT).boxed()
}

fn range() -> impl Strategy<Value = SlotRange> {
    (slot(), slot()).prop_map(|(first, last)| SlotRange { first, last })
}

pub(super) fn start() -> BoxedStrategy<ViewStart> {
    (group(), history(), view(), replicas(), index(), any::<u64>(), option::of(range()))
        .prop_map(|(group, history, view, replicas, start, chain, slots)| ViewStart {
            group,
            history,
            view,
            replicas,
            start,
            chain,
            slots,
        })
        .boxed()
}

fn division() -> impl Strategy<Value = Division> {
    (slot(), group()).prop_map(|(at, new)| Division { at, new })
}

fn progress() -> impl Strategy<Value = Progress> {
    (id(), amount(), amount()).prop_map(|(plan, copied, total)| Progress { plan, copied, total })
}

pub(super) fn view_message() -> BoxedStrategy<ViewMessage> {
    use ViewMessage::*;
    let report = (group(), history(), view(), replicas(), option::of(range()), option::of(progress()));
    prop_oneof![
        (start(), option::of(node())).prop_map(|(start, leader)| Begun { start, leader }),
        start().prop_map(Learn),
        (group(), division()).prop_map(|(group, division)| Prepared { group, division }),
        (group(), option::of(index())).prop_map(|(group, from)| Retain { group, from }),
        (group(), 0..1_u64 << 40).prop_map(|(group, bytes)| Saving { group, bytes }),
        group().prop_map(|group| Ask { group }),
        (id(), group(), view(), replicas(), option::of(division()), any::<bool>()).prop_map(
            |(plan, group, view, replicas, division, relayed)| {
                let change = self::Change { plan, group, view, replicas, division };
                Change { change, relayed }
            }
        ),
        (report, any::<bool>()).prop_map(|((group, history, view, replicas, slots, progress), relayed)| {
            Report { report: GroupReport { group, history, view, replicas, slots, progress }, relayed }
        }),
        (group(), node()).prop_map(|(group, node)| Lead { group, node }),
        (group(), view(), ballot()).prop_map(|(group, view, ballot)| Needless { group, view, ballot }),
    ]
    .boxed()
}

pub(super) fn settings() -> BoxedStrategy<Settings> {
    (amount32(), option::of(amount()), amount32(), amount(), any::<bool>())
        .prop_map(
            |(
                min_replicas_for_writes,
                repair_after_ms,
                max_concurrent_repairs,
                snapshot_rate,
                pause_repairs,
            )| {
                Settings {
                    min_replicas_for_writes,
                    repair_after_ms,
                    max_concurrent_repairs,
                    snapshot_rate,
                    pause_repairs,
                }
            },
        )
        .boxed()
}

fn order() -> BoxedStrategy<Order> {
    prop_oneof![
        node().prop_map(|node| Order::Drain { node }),
        node().prop_map(|node| Order::Keep { node }),
        (node(), any::<bool>()).prop_map(|(node, accept_data_loss)| Order::Remove { node, accept_data_loss }),
        (node(), node()).prop_map(|(old, new)| Order::Replace { old, new }),
        Just(Order::Rebalance),
        amount32().prop_map(|degree| Order::Degree { degree }),
        group().prop_map(|group| Order::Split { group }),
        (group(), node()).prop_map(|(group, node)| Order::Lead { group, node }),
        id().prop_map(|plan| Order::Abort { plan }),
        settings().prop_map(Order::Set),
        node().prop_map(|node| Order::Leave { node }),
    ]
    .boxed()
}

pub(super) fn request() -> BoxedStrategy<AdminRequest> {
    prop_oneof![
        8 => (order(), any::<bool>()).prop_map(|(order, dry)| AdminRequest::Order { order, dry }),
        1 => Just(AdminRequest::Plans),
        1 => Just(AdminRequest::Settings),
        1 => (group(), history()).prop_map(|(group, history)| AdminRequest::Recover { group, history }),
    ]
    .boxed()
}

fn purpose() -> impl Strategy<Value = Purpose> {
    use Purpose::*;
    select(vec![Repair, Drain, Replace, Degree, Balance, Split])
}

pub(super) fn event() -> BoxedStrategy<ClusterEvent> {
    use ClusterEvent::*;
    prop_oneof![
        (id(), group(), purpose(), replicas()).prop_map(|(plan, group, purpose, replicas)| Planned {
            plan,
            group,
            purpose,
            replicas
        }),
        (id(), group()).prop_map(|(plan, group)| Done { plan, group }),
        (id(), group()).prop_map(|(plan, group)| Aborted { plan, group }),
    ]
    .boxed()
}

fn plan() -> BoxedStrategy<Plan> {
    let split = (group(), history(), view(), slot(), slot(), replicas()).prop_map(
        |(group, history, view, first, last, replicas)| Partition {
            group,
            history,
            view,
            first,
            last,
            replicas,
        },
    );
    (id(), group(), view(), replicas(), purpose(), option::of(split))
        .prop_map(|(id, group, view, replicas, purpose, split)| Plan {
            id,
            group,
            view,
            replicas,
            purpose,
            split,
        })
        .boxed()
}

pub(super) fn reply() -> BoxedStrategy<AdminReply> {
    let status = (plan(), replicas(), amount(), amount(), amount())
        .prop_map(|(plan, before, age_ms, copied, total)| PlanStatus { plan, before, age_ms, copied, total });
    prop_oneof![
        (vec(status, 0..5), text()).prop_map(|(plans, held_up)| AdminReply::Plans(Plans { plans, held_up })),
        settings().prop_map(AdminReply::Settings),
        text().prop_map(AdminReply::Unknown),
        text().prop_map(AdminReply::Again),
        Just(AdminReply::Confirm),
    ]
    .boxed()
}
