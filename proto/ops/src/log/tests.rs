use std::{
    env,
    io::{BufRead, BufReader},
    mem,
    process::{self, Child, Command, Stdio},
    time::Instant,
};

use super::*;
use crate::telemetry::{self, LogFormat, Telemetry, TelemetryConfig};

const PATIENCE: Duration = Duration::from_secs(30);
/// So many lines of 1000 bytes overflow both a pipe and the queue.
const FLOOD: u64 = 3000;
const EXIT_CODE: i32 = 42;

/// Runs the calling test again in a process whose stderr is a pipe. There, it runs `program` and exits without a flush.
fn spawn(program: impl FnOnce(Telemetry)) -> Child {
    const IS_CHILD: &str = "HOLDFAST_LOG_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        program(telemetry::start(LogFormat::Text, &TelemetryConfig::default(), "test", "").unwrap());
        process::exit(EXIT_CODE);
    }
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", thread::current().name().unwrap(), "--nocapture"]);
    command.env(IS_CHILD, "1").env("RUST_LOG", "info").stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Returns the log of `program`, which must flush it. Stderr is locked meanwhile, so a flush shows by timing out.
fn log_of(program: impl FnOnce(Telemetry)) -> String {
    let child = spawn(|telemetry| {
        let queue = STDERR.get().unwrap();
        let locked = io::stderr().lock();
        program(telemetry);
        let has_flushed = mem::take(&mut queue.state().is_stuck);
        drop(locked);
        queue.flush(PATIENCE);
        assert!(has_flushed, "the program has not waited for its lines");
    });
    let output = child.wait_with_output().unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(EXIT_CODE), "{log}");
    log
}

fn flood() {
    let text = "x".repeat(1000);
    (0..FLOOD).for_each(|_| line(&text));
}

fn panic_in_a_thread() {
    assert!(thread::spawn(|| panic!("on purpose")).join().is_err());
}

#[test]
fn a_stuck_reader_blocks_no_line_no_panic_and_no_exit() {
    let mut child = spawn(|telemetry| {
        let mut registry = Registry::default();
        register_metrics(&mut registry);
        flood();
        (0..FLOOD).for_each(|number| tracing::info!(number, "working"));
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        assert_ne!(page.lines().find_map(|line| line.strip_prefix("log_lines_dropped_total ")).unwrap(), "0");
        // If each waited for its flush, they would outlast the test's patience.
        (0..PATIENCE.as_secs()).for_each(|_| panic_in_a_thread());
        drop(telemetry);
        last_line("failed");
    });
    let began = Instant::now();
    while child.try_wait().unwrap().is_none() && began.elapsed() < PATIENCE {
        thread::sleep(Duration::from_millis(20));
    }
    child.kill().unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(EXIT_CODE));
}

#[test]
fn the_last_line_before_an_exit_arrives() {
    let log = log_of(|telemetry| {
        tracing::info!("drained");
        drop(telemetry);
    });
    assert!(log.contains("drained\n"));
}

#[test]
fn the_reason_of_a_failure_arrives() {
    let log = log_of(|telemetry| {
        drop(telemetry);
        last_line("failed");
    });
    assert!(log.lines().any(|line| line == "failed"));
}

#[test]
fn the_report_of_a_panic_arrives() {
    let log = log_of(|telemetry| {
        // Dropping it would flush too.
        mem::forget(telemetry);
        panic_in_a_thread();
    });
    assert!(log.contains(concat!("panicked at ", file!())) && log.contains("on purpose\n"));
}

#[test]
fn each_line_arrives_whole_and_in_order_or_is_counted() {
    let (reader, writer) = io::pipe().unwrap();
    let queue = Queue::start(writer).unwrap();
    (0..=FLOOD).for_each(|number| queue.push(format!("{number:01000}\n").into()));
    let numbers = BufReader::new(reader).lines().map(|line| line.unwrap().parse::<u64>().unwrap());
    let arrived: Vec<_> = numbers.take_while(|number| *number != FLOOD).collect();
    let dropped = queue.dropped.get();
    assert!(arrived.is_sorted() && dropped > 0);
    assert_eq!(arrived.len() as u64 + dropped, FLOOD);
}

#[test]
fn a_line_that_cannot_be_written_is_counted() {
    let queue = Queue::start(io::Cursor::new([0; 2])).unwrap();
    queue.push("too long\n".into());
    queue.flush(PATIENCE);
    assert_eq!(queue.dropped.get(), 1);
}
