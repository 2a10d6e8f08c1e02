//! Deliberately wrong answers to a backup, for mutation tests.

use super::{Action, BackupRequest, Backups, Context, LogIndex, SOURCE_LOST, State, Step, Transfer};

impl Backups {
    pub(super) fn freeze_again(
        &mut self,
        cx: &mut Context<'_>,
        transfer: &mut Transfer,
        request: &BackupRequest,
    ) -> Action {
        let (Some(source), Step::Read { .. }) = (request.source, &request.step) else { return SOURCE_LOST };
        self.hold(cx, request);
        let index = self.find(request.backup).map_or(source.index, |attempt| attempt.index);
        self.serve_frozen(cx, transfer, request, index)
    }

    /// Whether the request releases a hold that has lasted, as far as this replica knows.
    pub(super) fn releases(&mut self, cx: &Context<'_>, request: &BackupRequest, index: LogIndex) -> bool {
        let Some(attempt) = self.find(request.backup).filter(|it| it.index == index) else { return false };
        attempt.used = cx.now;
        let has_ended = matches!(attempt.state, State::Ended(_));
        request.step == Step::Release && !has_ended && cx.replica.broadcast.decided() == index
    }
}
