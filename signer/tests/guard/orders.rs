//! Every order in which two signers can reach the store, for a few requests that conflict, with a fault at every place.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use holdfast_signer::guard::Commit;

use super::{
    asks::{Answer, Ask, BEFORE, broadcast, check, close, open, opened, release, sign, validate},
    history::Recorder,
    shared::{Fault, Operation, Shared},
};

/// Requests about one channel, most of which exclude each other.
fn conflicting() -> Vec<Ask> {
    let steps = [sign(1, 0), sign(1, 1), validate(1, 1), release(0), broadcast(0, 0), close()];
    let mut asks: Vec<_> = steps.into_iter().map(|step| Ask::step(0, step)).collect();
    asks.push(Ask::Announce { replica: 2, term: 2 });
    asks.push(Ask::Pause(true));
    asks.push(Ask::Look { channel: 0 });
    asks
}

/// A path through the tree of all orders. Each run follows it, and continues with the first choice.
#[derive(Default)]
struct Path {
    /// What was chosen at each place, and of how many.
    choices: Vec<(usize, usize)>,
    at: usize,
}

impl Path {
    fn choose(&mut self, of: usize) -> usize {
        if self.at == self.choices.len() {
            self.choices.push((0, of));
        }
        let choice = &mut self.choices[self.at];
        self.at += 1;
        // A signer also looks at the store when it was idle for long. That can only happen on a machine that stalls.
        *choice = (choice.0.min(of - 1), of);
        choice.0
    }

    /// Moves on to the next path. Returns false after the last.
    fn advance(&mut self) -> bool {
        self.at = 0;
        while let Some((chosen, of)) = self.choices.pop() {
            if chosen + 1 < of {
                self.choices.push((chosen + 1, of));
                return true;
            }
        }
        false
    }
}

enum Event {
    /// A signer is about to call the store, and waits for permission.
    Arrived(usize, Operation),
    /// All requests to a signer are answered.
    Finished(usize),
}

/// The store with an open channel.
struct Start {
    commits: Vec<Commit>,
}

impl Start {
    fn new() -> Self {
        let shared = Shared::new();
        let guard = open(shared.reliable());
        opened(0).iter().for_each(|ask| assert_eq!(ask.to(&guard, BEFORE), Some(Answer::Done)));
        Self { commits: shared.commits() }
    }

    /// Runs every order. Returns how many there are.
    fn search(&self, asks: [&[Ask]; 2], faults: usize) -> usize {
        let mut path = Path::default();
        for runs in 1.. {
            self.run(asks, faults, &mut path);
            if !path.advance() {
                return runs;
            }
        }
        unreachable!()
    }

    fn run(&self, asks: [&[Ask]; 2], mut faults: usize, path: &mut Path) {
        let (shared, recorder) = (Shared::of(self.commits.clone()), Recorder::new());
        let (events, happened) = mpsc::channel();
        let free = Arc::new(AtomicBool::new(true));
        let (permits, guards): (Vec<_>, Vec<_>) = (0..2)
            .map(|signer| {
                let (permit, permitted) = mpsc::channel();
                let (events, free, permitted) = (events.clone(), Arc::clone(&free), Mutex::new(permitted));
                let fault = move |operation| {
                    if free.load(Ordering::SeqCst) || events.send(Event::Arrived(signer, operation)).is_err() {
                        return Fault::None;
                    }
                    // The run is over when nobody can give permission any more.
                    permitted.lock().unwrap().recv().unwrap_or_default()
                };
                (permit, open(shared.connect(fault)))
            })
            .unzip();
        free.store(false, Ordering::SeqCst);
        thread::scope(|scope| {
            for (signer, (guard, asks)) in guards.iter().zip(asks).enumerate() {
                let (events, recorder) = (events.clone(), &recorder);
                scope.spawn(move || {
                    for ask in asks {
                        while recorder.call(ask.clone(), |id, ask| ask.to(guard, id)).is_none() {}
                    }
                    events.send(Event::Finished(signer)).unwrap();
                });
            }
            let (mut waiting, mut finished) = ([None, None], [false, false]);
            loop {
                while (0..2).any(|signer| waiting[signer].is_none() && !finished[signer]) {
                    match happened.recv_timeout(Duration::from_secs(60)).expect("a signer neither calls nor answers") {
                        Event::Arrived(signer, operation) => waiting[signer] = Some(operation),
                        Event::Finished(signer) => finished[signer] = true,
                    }
                }
                let mut options = vec![];
                for signer in (0..2).filter(|signer| !finished[*signer]) {
                    options.push((signer, Fault::None));
                    let possible = match waiting[signer] {
                        _ if faults == 0 => &[][..],
                        Some(Operation::Append) => &Fault::OF_COMMITS,
                        _ => &[Fault::Lost],
                    };
                    options.extend(possible.iter().map(|fault| (signer, *fault)));
                }
                if options.is_empty() {
                    break;
                }
                let (signer, fault) = options[path.choose(options.len())];
                faults -= usize::from(fault != Fault::None);
                waiting[signer] = None;
                permits[signer].send(fault).unwrap();
            }
            free.store(true, Ordering::SeqCst);
        });
        drop((permits, guards));
        check(&opened(0), shared.reliable(), recorder.calls());
    }
}

#[test]
fn p3_p5_p6_two_requests_in_every_order_with_a_fault_at_every_place() {
    let (start, asks) = (Start::new(), conflicting());
    let mut runs = 0;
    for one in &asks {
        for other in &asks {
            runs += start.search([std::slice::from_ref(one), std::slice::from_ref(other)], 1);
        }
    }
    assert!(runs > 1500, "only {runs} runs");
}

#[test]
fn p3_p5_p6_three_requests_in_every_order() {
    let (start, asks) = (Start::new(), conflicting());
    let mut runs = 0;
    for first in &asks {
        for second in &asks {
            for other in &asks {
                runs += start.search([&[first.clone(), second.clone()], std::slice::from_ref(other)], 0);
            }
        }
    }
    assert!(runs > 1500, "only {runs} runs");
}
