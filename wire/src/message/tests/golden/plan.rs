//! Golden samples of views, plans, admin requests and settings.

use super::*;
use crate::message::admin::SlotRange;
use crate::message::plan::{Order, Plan, PlanId, PlanStatus, Plans, Purpose, Settings};
use crate::message::view::{Change, Division, GroupReport, Progress, StopSign, ViewMessage, ViewStart};

/// Encodes as `40c8`.
const PLAN: PlanId = PlanId(200);
const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(0x1fff) };

pub(super) fn start(slots: Option<SlotRange>) -> ViewStart {
    ViewStart {
        group: GROUP,
        history: HistoryId(1),
        view: VIEW,
        replicas: vec![A, B],
        start: LogIndex(100),
        chain: CHAIN,
        slots,
    }
}

pub(super) const START: &str = "05 01 02 02 aa*16 bb*16 4064 c4*8 01 0000 1fff";
const START_OF_DIRECTORY: &str = "05 01 02 02 aa*16 bb*16 4064 c4*8 00";

pub(super) fn views() -> Vec<(ViewMessage, String)> {
    use ViewMessage::*;
    let (group, replicas) = (GROUP, vec![A, B]);
    let change = |division| {
        let change = self::Change { plan: PLAN, group, view: VIEW, replicas: replicas.clone(), division };
        Change { change, relayed: division.is_some() }
    };
    let division = Division { at: Slot(0x1000), new: GroupId(9) };
    let report = |slots, progress| {
        let replicas = replicas.clone();
        let report = GroupReport { group, history: HistoryId(1), view: VIEW, replicas, slots, progress };
        Report { report, relayed: progress.is_some() }
    };
    let progress = Progress { plan: PLAN, copied: 100, total: 1000 };
    vec![
        (Begun { start: start(Some(SLOTS)), leader: Some(B) }, format!("01 {START} 01 bb*16")),
        (Begun { start: start(None), leader: None }, format!("01 {START_OF_DIRECTORY} 00")),
        (Learn(start(Some(SLOTS))), format!("02 {START}")),
        (Ask { group }, "03 05".to_owned()),
        (change(None), "04 40c8 05 02 02 aa*16 bb*16 00 00".to_owned()),
        (change(Some(division)), "04 40c8 05 02 02 aa*16 bb*16 01 1000 09 01".to_owned()),
        (report(None, None), "05 05 01 02 02 aa*16 bb*16 00 00 00".to_owned()),
        (
            report(Some(SLOTS), Some(progress)),
            "05 05 01 02 02 aa*16 bb*16 01 0000 1fff 01 40c8 4064 43e8 01".to_owned(),
        ),
        (Lead { group, node: B }, "06 05 bb*16".to_owned()),
        (Needless { group, view: VIEW, ballot: BALLOT }, "07 05 02 412c 07 aa*16".to_owned()),
        (Prepared { group, division: Division { at: Slot(258), new: group } }, "08 05 0102 05".to_owned()),
        (Retain { group, from: Some(LogIndex(7)) }, "09 05 01 07".to_owned()),
        (Saving { group, bytes: 9 }, "0a 05 09".to_owned()),
    ]
}

fn settings() -> Settings {
    Settings {
        min_replicas_for_writes: 2,
        repair_after_ms: Some(1000),
        max_concurrent_repairs: 8,
        snapshot_rate: 100,
        pause_repairs: true,
    }
}

const SETTINGS: &str = "02 01 43e8 08 4064 01";

fn orders() -> Vec<(Order, String)> {
    use Order::*;
    let (group, node) = (GROUP, B);
    vec![
        (Drain { node }, "01 bb*16".to_owned()),
        (Keep { node }, "02 bb*16".to_owned()),
        (Remove { node, accept_data_loss: false }, "03 bb*16 00".to_owned()),
        (Replace { old: A, new: B }, "04 aa*16 bb*16".to_owned()),
        (Rebalance, "05".to_owned()),
        (Degree { degree: 5 }, "06 05".to_owned()),
        (Split { group }, "07 05".to_owned()),
        (Lead { group, node }, "08 05 bb*16".to_owned()),
        (Abort { plan: PLAN }, "09 40c8".to_owned()),
        (Set(settings()), format!("0a {SETTINGS}")),
        (Leave { node }, "0b bb*16".to_owned()),
    ]
}

pub(super) fn requests() -> Vec<(AdminRequest, String)> {
    let order = |(place, (order, bytes)): (usize, (Order, String))| {
        let dry = place == 0;
        (AdminRequest::Order { order, dry }, format!("04 {bytes} {}", if dry { "01" } else { "00" }))
    };
    let recover = AdminRequest::Recover { group: GROUP, history: HistoryId(1) };
    let rest = [
        (AdminRequest::Plans, "05".to_owned()),
        (AdminRequest::Settings, "06".to_owned()),
        (recover, "07 05 01".to_owned()),
    ];
    orders().into_iter().enumerate().map(order).chain(rest).collect()
}

fn plans() -> Plans {
    let plan = |purpose, split| PlanStatus {
        plan: Plan { id: PLAN, group: GROUP, view: VIEW, replicas: vec![B], purpose, split },
        before: vec![A],
        age_ms: 1000,
        copied: 100,
        total: 0,
    };
    let new = Partition {
        group: GroupId(9),
        history: HistoryId(1),
        view: ViewId(0),
        first: Slot(0x1000),
        last: Slot(0x1fff),
        replicas: vec![A],
    };
    use Purpose::*;
    let mut plans: Vec<_> =
        [Repair, Drain, Replace, Degree, Balance].map(|purpose| plan(purpose, None)).into();
    plans.push(plan(Split, Some(new)));
    Plans { plans, held_up: "no".to_owned() }
}

pub(super) fn replies() -> Vec<(AdminReply, String)> {
    let plan = |purpose: usize| format!("40c8 05 02 01 bb*16 {purpose:02x} 00 01 aa*16 43e8 4064 00");
    let moves = (1..=5).map(plan).collect::<Vec<_>>().join(" ");
    let split = "40c8 05 02 01 bb*16 06 01 09 01 00 1000 1fff 01 aa*16 01 aa*16 43e8 4064 00";
    vec![
        (AdminReply::Plans(plans()), format!("05 06 {moves} {split} 02 'no'")),
        (AdminReply::Plans(Plans::default()), "05 00 00".to_owned()),
        (AdminReply::Settings(settings()), format!("06 {SETTINGS}")),
        (AdminReply::Settings(Settings::default()), "06 01 00 08 00 00".to_owned()),
        (AdminReply::Unknown("?".to_owned()), "07 01 '?'".to_owned()),
        (AdminReply::Again("!".to_owned()), "08 01 '!'".to_owned()),
        (AdminReply::Confirm, "09".to_owned()),
    ]
}

#[test]
fn views_match_golden_bytes() {
    let samples = borrowed(views());
    check(&samples);
    has_all_kinds(&samples, 0, 10);
    let sign = |division| StopSign { plan: PLAN, view: VIEW, replicas: vec![A, B], division };
    let division = Division { at: Slot(0x1000), new: GroupId(9) };
    check(&[
        (sign(None), "40c8 02 02 aa*16 bb*16 00"),
        (sign(Some(division)), "40c8 02 02 aa*16 bb*16 01 1000 09"),
    ]);
}

#[test]
fn coordinator_requests_match_golden_bytes() {
    let samples = borrowed(orders());
    check(&samples);
    has_all_kinds(&samples, 0, 11);
}

#[test]
fn plan_purposes_match_golden_bytes() {
    use Purpose::*;
    let samples =
        [(Repair, "01"), (Drain, "02"), (Replace, "03"), (Degree, "04"), (Balance, "05"), (Split, "06")];
    check(&samples);
    has_all_kinds(&samples, 0, 6);
}

#[test]
fn administrators_requests_and_replies_match_golden_bytes() {
    let rest = [
        (AdminReply::Status(Box::new(status())), format!("01 {STATUS}")),
        (AdminReply::Done("ok".to_owned()), "02 02 'ok'".to_owned()),
        (AdminReply::Refused("no".to_owned()), "03 02 'no'".to_owned()),
        (AdminReply::Events(vec![]), "04 00".to_owned()),
    ];
    let samples = borrowed(rest.into_iter().chain(replies()).collect());
    check(&samples);
    has_all_kinds(&samples, 0, 9);
    let first = [
        (AdminRequest::Status, "01".to_owned()),
        (AdminRequest::AbandonOldData, "02".to_owned()),
        (AdminRequest::Events { from: 77 }, "03 404d".to_owned()),
        (AdminRequest::Resume, "08".to_owned()),
        (AdminRequest::Confirm, "09".to_owned()),
    ];
    let samples = borrowed(first.into_iter().chain(requests()).collect());
    check(&samples);
    has_all_kinds(&samples, 0, 9);
}
