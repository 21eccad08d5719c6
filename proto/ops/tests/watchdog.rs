//! The watchdog with real threads. It judges a whole process, so this test has a program of its own.

use std::{sync::mpsc, thread};

use holdfast_ops::progress;

#[test]
fn p10_a_busy_worker_hides_no_blocked_one() {
    let runtime = progress::new_runtime().unwrap();
    let metrics = runtime.metrics();
    while (0..metrics.num_workers()).any(|worker| metrics.worker_park_count(worker) == 0) {
        thread::yield_now();
    }
    let (_release, released) = mpsc::channel::<()>();
    let (begin, begun) = mpsc::channel();
    runtime.spawn(async move {
        begin.send(()).unwrap();
        released.recv().unwrap_err();
    });
    begun.recv().unwrap();
    runtime.spawn(async {
        loop {
            tokio::task::yield_now().await;
        }
    });
    progress::watch_runtime("the runtime", runtime.handle());
    let hang = (0..4 * 15).find_map(|_| {
        thread::sleep(progress::pause_before_check());
        progress::check()
    });
    assert_eq!(hang.map(|hang| hang.name), Some("the runtime"));
}
