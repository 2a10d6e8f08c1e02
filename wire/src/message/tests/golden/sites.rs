//! Golden samples of the messages about promotions.

use super::*;
use crate::ids::{Epoch, GroupId, HistoryId};
use crate::message::details::{Details, NodeDetails};
use crate::message::sites::{Recoveries, SiteMessage};

pub(super) fn peers() -> Vec<(PeerMessage, String)> {
    let site = |message| PeerMessage::Site(Box::new(message));
    let histories = vec![(GroupId(5), HistoryId(3))];
    let answer = SiteMessage::Answer(Recoveries { is_complete: true, epoch: Epoch(2), histories });
    vec![
        (site(SiteMessage::Ask { held: Epoch(2) }), "2e 01 02".to_owned()),
        (site(answer), "2e 02 01 02 01 05 03".to_owned()),
    ]
}

#[test]
fn details_about_sites_match_golden_bytes() {
    check(&[(Details { awaits_site: true, ..Details::default() }, "09 01 01 00")]);
    check(&[(NodeDetails { leaderless_age_ms: Some(7), ..NodeDetails::default() }, "0b 02 01 07 00")]);
}
