//! Finds the record that a call fits better than an earlier call has.
//!
//! A call with other arguments *displaces* a record if it takes it, or runs in its place. The owner
//! of the record can still come, for example after a release has inserted a call before it. If one
//! of its arguments is a token, it is not equal to its record either, and would run again.

use std::collections::{BTreeMap, HashMap, VecDeque};

use super::calls::{Call, CallId};
use super::index::{By, Key, RecordIndex};
use super::journal::Record;
use crate::rows::SLEEP;

/// A call, and the record that it has displaced.
#[derive(Clone)]
pub(super) struct Displacement {
    pub call: CallId,
    pub record: i64,
    /// The names of the arguments in which they differ.
    differing: Vec<String>,
}

impl Displacement {
    /// Whether another call has claimed the record since.
    fn has_found_owner(&self, index: &RecordIndex, calls: &BTreeMap<CallId, Call>) -> bool {
        let taken = calls.get(&self.call).and_then(|call| call.record);
        index.record(self.record).is_claimed && taken != Some(self.record)
    }
}

/// The displaced records of one run.
#[derive(Default)]
pub(super) struct DisplacedRecords {
    /// By each recorded value that the call lacks. A lookup tries only the oldest one for a value,
    /// so it takes constant time.
    by_value: HashMap<Key, VecDeque<Displacement>>,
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
            let queue = self.by_value.entry(key(call, name, digest)).or_default();
            queue.push_back(displacement);
        }
    }

    /// A displacement whose call differs in the same arguments as this one, and more.
    pub fn closer_to(
        &mut self,
        call: &Call,
        index: &RecordIndex,
        calls: &BTreeMap<CallId, Call>,
    ) -> Option<Displacement> {
        if self.by_value.is_empty() || call.began.kind == SLEEP {
            return None;
        }
        call.args.iter().find_map(|(name, digest)| {
            let found = self.oldest_open(&key(call, name, digest), index, calls)?;
            let differing = call.differing_arguments(index.record(found.record));
            let is_closer = differing.len() < found.differing.len()
                && differing.iter().all(|name| found.differing.contains(name));
            is_closer.then(|| found.clone())
        })
    }

    fn oldest_open(
        &mut self,
        key: &Key,
        index: &RecordIndex,
        calls: &BTreeMap<CallId, Call>,
    ) -> Option<&Displacement> {
        let queue = self.by_value.get_mut(key)?;
        while queue.front()?.has_found_owner(index, calls) {
            queue.pop_front();
        }
        queue.front()
    }
}

fn key(call: &Call, name: &str, digest: &str) -> Key {
    call.began.by(By::Value {
        scope: call.began.scope,
        name: name.into(),
        digest: digest.into(),
    })
}
