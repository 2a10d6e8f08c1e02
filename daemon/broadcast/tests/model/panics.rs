//! Turns failed assertions into violations.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::rc::Rc;
use std::sync::Once;

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Runs `call`, and returns the message of its panic, if any.
pub(crate) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, Rc<str>> {
    panic::catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message").into()
    })
}

/// Like [`catch`], but prints nothing. A search may meet many violations before it knows the shortest.
pub(crate) fn catch_quietly<T>(call: impl FnOnce() -> T) -> Result<T, Rc<str>> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_QUIET.get() {
                default(info);
            }
        }));
    });
    IS_QUIET.set(true);
    let result = catch(call);
    IS_QUIET.set(false);
    result
}
