//! The last lines that the nodes logged, for the report of a failed run.

use std::{
    collections::VecDeque,
    fmt::{Debug, Write},
    sync::{Arc, Mutex},
};

use holdfast_gossip::logger::TracingLogger;
use lightning::util::logger::{Level, Logger, Record};
use tracing::{Event, Metadata, Subscriber, field::Field, span};

use crate::rng::aside;

/// Our node makes a hash map at the first warning of the process. In a run's thread, that would change the keys of all later maps.
pub fn prepare() {
    aside(|| TracingLogger.log(Record::new(Level::Warn, None, None, format_args!("a run begins"), "", "", 0, None)));
}

#[derive(Clone)]
pub struct Log {
    pub name: &'static str,
    pub lines: Arc<Mutex<VecDeque<String>>>,
    pub keep: usize,
}

impl Log {
    pub fn note(&self, line: impl FnOnce() -> String) {
        if self.keep == 0 {
            return;
        }
        let line = line();
        let mut lines = self.lines.lock().unwrap();
        if lines.len() == self.keep {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

impl Logger for Log {
    fn log(&self, record: Record) {
        self.note(|| format!("{} {} {}:{} {}", self.name, record.level, record.module_path, record.line, record.args));
    }
}

/// For our node. The usual subscribers make hash maps, so a run would be another one with a log than without.
impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.keep > 0 && metadata.is_event()
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = format!("{} {}", self.name, event.metadata().level());
        event.record(&mut |field: &Field, value: &dyn Debug| write!(line, " {field}={value:?}").unwrap());
        self.note(|| line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
