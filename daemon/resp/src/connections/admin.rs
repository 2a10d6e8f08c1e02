//! The commands that inspect or configure a daemon. `INFO` and `CONFIG` report on all parts of a gateway.

mod announcements;
mod cluster_wide;
mod info;
mod policy;
mod settings;

pub(super) use self::announcements::Announcement;
pub(super) use self::cluster_wide::{ThisDaemon, sees_clients, survey_for};
pub(super) use self::info::{info, needs_census, role, upstream};
pub(super) use self::policy::set_policy;
pub(super) use self::settings::{config, latency, sets_only};
