//! Finds the record that a call fits better than an earlier call has.
//!
//! A call with other arguments *displaces* a record if it takes it, or runs in its place. The owner
//! of the record can still come, for example after a release has inserted a call before it. If one
//! of its arguments is a token, it is not equal to its record either, and would run again.

use std::collections::HashMap;

use super::calls::{Call, CallId};
use super::index::{By, Key, RecordIndex};
use super::journal::Record;

/// A call, and the record that it has displaced.
pub(super) struct Displacement {
    pub call: CallId,
    pub record: i64,
    /// The names of the arguments in which they differ.
    differing: Vec<String>,
}

/// The displaced records of one run.
#[derive(Default)]
pub(super) struct DisplacedRecords {
    /// By each recorded value that the call lacks. Only the latest one for a value is kept, so a
    /// lookup takes constant time.
    by_value: HashMap<Key, Displacement>,
}

impl DisplacedRecords {
    pub fn add(&mut self, id: CallId, call: &Call, record: &Record) {
        let differing = call.differing_arguments(record);
        let recorded = record.began.args.iter().flatten();
        for (name, digest) in recorded.filter(|(name, _)| differing.contains(name)) {
            let displacement = Displacement {
                call: id,
                record: record.began.id,
                differing: differing.clone(),
            };
            self.by_value.insert(key(call, name, digest), displacement);
        }
    }

    /// A displacement whose call differs in the same arguments as this one, and more.
    pub fn closer_to(&self, call: &Call, index: &RecordIndex) -> Option<&Displacement> {
        if self.by_value.is_empty() {
            return None;
        }
        call.args
            .iter()
            .filter_map(|(name, digest)| self.by_value.get(&key(call, name, digest)))
            .find(|found| {
                let differing = call.differing_arguments(index.record(found.record));
                differing.len() < found.differing.len()
                    && differing.iter().all(|name| found.differing.contains(name))
            })
    }
}

fn key(call: &Call, name: &str, digest: &str) -> Key {
    call.began.by(By::Value {
        scope: call.began.scope,
        name: name.into(),
        digest: digest.into(),
    })
}
