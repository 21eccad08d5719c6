//! Notices panics as a replica does, which aborts at each: even at one that Tokio would catch.

use std::{
    cell::{Cell, RefCell},
    panic::{self, AssertUnwindSafe, catch_unwind},
    sync::{Mutex, Once},
    thread,
};

#[derive(Clone, Copy)]
enum Code {
    Unwatched,
    Watched,
    OfHostilePeer,
}

thread_local! {
    static RUNNING: Cell<Code> = const { Cell::new(Code::Unwatched) };
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Fronts and hubs have threads of their own. If several runs are under way, the next to end reports their panic.
static IN_TASK: Mutex<Option<String>> = Mutex::new(None);

/// Returns the first panic during `work`.
pub fn watch(work: impl FnOnce()) -> Result<(), String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            match RUNNING.get() {
                Code::OfHostilePeer => return,
                Code::Watched => FIRST.with_borrow_mut(|first| _ = first.get_or_insert(info.to_string())),
                Code::Unwatched if thread::current().name().is_some_and(|name| name.starts_with("tokio")) => {
                    IN_TASK.lock().unwrap().get_or_insert(info.to_string());
                }
                Code::Unwatched => {}
            }
            print(info);
        }));
    });
    RUNNING.set(Code::Watched);
    let ended = catch_unwind(AssertUnwindSafe(work));
    RUNNING.set(Code::Unwatched);
    match IN_TASK.lock().unwrap().take().or(FIRST.take()) {
        Some(panic) => Err(panic),
        None => ended.map_err(|_| "a panic in another thread".into()),
    }
}

/// A panic in the hostile peer's own LDK is no finding. Returns `None` after one.
pub fn excuse<T>(work: impl FnOnce() -> T) -> Option<T> {
    let before = RUNNING.replace(Code::OfHostilePeer);
    let result = catch_unwind(AssertUnwindSafe(work));
    RUNNING.set(before);
    result.ok()
}

#[test]
fn p9_the_judge_sees_a_panic_that_tokio_catches() {
    let found = watch(|| {
        assert_eq!(excuse(|| panic!("the peer's")), None::<()>);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        assert!(runtime.block_on(runtime.spawn(async { panic!("ours") })).is_err());
    });
    assert!(found.unwrap_err().ends_with("ours"));
}
