//! The live output of one run, and where each part comes from: a try of a step, or the output of a subtask.
//!
//! If such a source fails, its parts are void. The broker can only make all parts void, so the run then sends the others again.
//! live_output.rs sends them.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::errors::Error;
use crate::live_output::UNSENT_BYTES_MAX;
use crate::sealing::{Head, new_id};
use crate::task_link::Link;

const KEPT_PARTS_MAX: usize = 65_536; // the broker joins no more than these

struct Emitted {
    value: Value,
    size_bytes: usize, // as it is sent
    is_void: AtomicBool,
}

impl Emitted {
    fn valid(&self) -> Option<&Value> {
        (!self.is_void.load(Ordering::Relaxed)).then_some(&self.value)
    }
}

/// The parts that one source has emitted.
#[derive(Default)]
pub(crate) struct Source(Mutex<Vec<Arc<Emitted>>>);

impl Source {
    /// Take those that are not void. They cannot be withdrawn any more.
    pub fn take_parts(&self) -> Vec<Value> {
        take(&mut *self.0.lock().unwrap())
            .iter()
            .filter_map(|part| part.valid().cloned())
            .collect()
    }
}

/// The newest parts of a run.
#[derive(Default)]
pub(crate) struct Kept {
    parts: VecDeque<Arc<Emitted>>,
    size_bytes: usize,
}

impl Link {
    /// Send a part. Any thread can call this. The error is PAYLOAD_TOO_LARGE.
    pub fn emit<'a>(
        self: &Arc<Self>,
        value: Value,
        sources: impl IntoIterator<Item = &'a Source>,
    ) -> Result<(), Error> {
        let sent = self.as_sent(&value)?;
        let mut kept = self.kept_parts.lock().unwrap();
        let size_bytes = self.add_part(sent)?;
        let part = Arc::new(Emitted {
            value,
            size_bytes,
            is_void: AtomicBool::new(false),
        });
        for source in sources {
            source.0.lock().unwrap().push(part.clone());
        }
        kept.parts.push_back(part);
        kept.size_bytes += size_bytes;
        while kept.size_bytes > UNSENT_BYTES_MAX || kept.parts.len() > KEPT_PARTS_MAX {
            kept.size_bytes -= kept.parts.pop_front().map_or(0, |oldest| oldest.size_bytes);
        }
        Ok(())
    }

    /// Readers get `restart`, and then the parts of all other sources.
    pub fn withdraw(self: &Arc<Self>, source: &Source) {
        let kept = self.kept_parts.lock().unwrap();
        let void = take(&mut *source.0.lock().unwrap());
        if void.is_empty() {
            return;
        }
        void.iter()
            .for_each(|part| part.is_void.store(true, Ordering::Relaxed));
        self.restart_output();
        for value in kept.parts.iter().filter_map(|part| part.valid()) {
            let _ = self.as_sent(value).and_then(|sent| self.add_part(sent)); // it has passed the same checks before
        }
    }

    fn as_sent(&self, value: &Value) -> Result<Value, Error> {
        let Some(head) = self.head() else {
            return Ok(value.clone());
        };
        self.sealer().seal_value(
            self.caller(),
            &Head::new("part", &head.to, &new_id(), &self.first().sealed_id),
            value,
        )
    }
}
