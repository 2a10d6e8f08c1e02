//! The commands that inspect or configure a daemon. `INFO` and `CONFIG` report on all parts of a gateway.

mod acl;
mod announcements;
mod catalog;
mod cluster_wide;
mod command_log;
mod info;
mod latency;
mod policy;
mod settings;

pub(super) use self::acl::acl;
pub(super) use self::announcements::Announcement;
pub(super) use self::catalog::{command, module};
pub(super) use self::cluster_wide::{ThisDaemon, sees_clients, survey_for};
pub(super) use self::command_log::as_slow_log;
pub(super) use self::info::{counts_functions, info, last_save, needs_census, role, upstream};
pub(super) use self::latency::latency;
pub(super) use self::policy::set_policy;
pub(super) use self::settings::{config, sets_only};
