//! The calls that wait for the token, first come, first served.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Work for a worker `W`.
pub struct Job<W> {
    pub deadline: Instant,
    /// Does the work and answers, or leaves it to another worker.
    pub run: Box<dyn FnMut(&mut W) -> Outcome + Send>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Answered,
    ForAnother,
}

pub struct Queue<W> {
    jobs: Mutex<Jobs<W>>,
    ready: Condvar,
    /// A worker has ended, or all should.
    ending: Condvar,
}

struct Jobs<W> {
    waiting: VecDeque<Job<W>>,
    closed: bool,
    workers: usize,
}

impl<W> Default for Queue<W> {
    fn default() -> Self {
        let jobs = Jobs { waiting: VecDeque::new(), closed: false, workers: 0 };
        Self { jobs: Mutex::new(jobs), ready: Condvar::new(), ending: Condvar::new() }
    }
}

/// Registers a worker with the queue until its thread ends, even by a panic.
pub struct Membership<W>(pub Arc<Queue<W>>);

impl<W> Membership<W> {
    pub fn take(queue: &Arc<Queue<W>>) -> Self {
        queue.lock().workers += 1;
        Self(queue.clone())
    }
}

impl<W> Drop for Membership<W> {
    fn drop(&mut self) {
        self.0.lock().workers -= 1;
        self.0.ending.notify_all();
    }
}

impl<W> Queue<W> {
    pub fn push(&self, job: Job<W>) {
        self.lock().waiting.push_back(job);
        self.ready.notify_one();
    }

    /// Leaves a job to another worker, and keeps this one away from the queue for a while.
    pub fn stand_aside(&self, job: Job<W>, pause: Duration) {
        let mut jobs = self.lock();
        jobs.waiting.push_front(job);
        self.ready.notify_one();
        self.ending.wait_while_for(&mut jobs, |jobs| !jobs.closed, pause);
    }

    /// Takes no more jobs, and waits for the workers to end. Returns whether all have ended in time.
    pub fn close(&self, patience: Duration) -> bool {
        let mut jobs = self.lock();
        jobs.closed = true;
        self.ready.notify_all();
        self.ending.notify_all();
        self.ending.wait_while_for(&mut jobs, |jobs| jobs.workers > 0, patience);
        jobs.workers == 0
    }

    /// The next job whose caller still waits. None if the queue is closed.
    pub fn pop(&self) -> Option<Job<W>> {
        let mut jobs = self.lock();
        loop {
            if jobs.closed {
                return None;
            }
            match jobs.waiting.pop_front() {
                Some(job) if job.deadline > Instant::now() => return Some(job),
                Some(_) => continue,
                None => self.ready.wait(&mut jobs),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Jobs<W>> {
        self.jobs.lock()
    }
}
