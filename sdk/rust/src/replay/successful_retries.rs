//! Finds the outcomes that are older than the successful retry of an earlier call. No IO.
//!
//! Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if
//! its call has taken the record of a fallback that had failed.

use std::collections::{HashMap, HashSet};

use super::journal::{Journal, Record};

/// The calls that have succeeded after a void error. Each counts in its scope, and in scope 0.
#[derive(Default)]
pub(super) struct SuccessfulRetries {
    last_recorded: i64,
    /// The records whose outcomes are older than a retry of an earlier run.
    outdated: HashSet<i64>,
    /// By scope: the first call among the retries of this run.
    first_ids: HashMap<i64, i64>,
}

impl SuccessfulRetries {
    pub fn new(journal: &Journal) -> Self {
        let mut outdated = HashSet::new();
        let mut latest_ends: HashMap<i64, i64> = HashMap::new();
        for record in journal.records.values() {
            let Some(ended) = record.ended else {
                continue;
            };
            let latest_end = latest_ends.get(&record.scope());
            if latest_end.is_some_and(|end| ended.at < *end) {
                outdated.insert(record.began.id);
            }
            if record.was_voided && record.has_succeeded() {
                // A canceled call can have an outcome from before its void.
                let end = ended.at.max(record.voided_at);
                for scope in [record.scope(), 0] {
                    let latest = latest_ends.entry(scope).or_default();
                    *latest = end.max(*latest);
                }
            }
        }
        Self {
            last_recorded: journal.last,
            outdated,
            first_ids: HashMap::new(),
        }
    }

    /// Notes a success of this run. One of an earlier run changes nothing.
    pub fn on_succeeded(&mut self, record: &Record) {
        let is_of_this_run = record
            .ended
            .is_some_and(|ended| ended.at > self.last_recorded);
        if !(record.was_voided && is_of_this_run) {
            return;
        }
        for scope in [record.scope(), 0] {
            let known = self.first_ids.entry(scope).or_insert(record.began.id);
            *known = record.began.id.min(*known);
        }
    }

    /// Whether a retry of an earlier call has succeeded after this unclaimed record's outcome.
    pub fn has_ended_before_retry(&self, record: &Record) -> bool {
        let first_id = self.first_ids.get(&record.scope());
        let follows_retry = first_id.is_some_and(|id| *id < record.began.id);
        self.outdated.contains(&record.began.id) || (record.ended.is_some() && follows_retry)
    }
}
