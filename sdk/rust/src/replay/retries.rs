//! Decides which errors and cancellations run again after an attempt has failed.
//!
//! A recorded error normally replays, so that its handler takes the same path in each run. An error
//! that has ended the attempt must not, or each retry would fail in the same way. So an error is
//! *final* only if a later call has succeeded: the function may have refunded the order. All others
//! are *void*.

use std::collections::HashSet;

use super::calls::CallId;
use super::journal::{Ended, Event};
use super::machine::Machine;
use crate::rows::{CLEANUP, RESULT, SLEEP, STEP, SUBTASK};

/// A call has failed, or the function has canceled it.
pub(super) struct Failure {
    pub call: CallId,
    /// The latest call that the function had made by then.
    pub latest: CallId,
}

impl Machine {
    /// Void the errors that have ended this attempt, and return the calls that run again.
    ///
    /// `causes` are the calls whose errors are in the error of the function. If the function
    /// itself has returned `RetryLater`, it repeats the `named` ones, whatever has followed them.
    /// Repeating the others could pay by card after a fallback has paid by wallet.
    pub fn fail(&mut self, causes: &[CallId], named: Option<&[CallId]>) -> Vec<CallId> {
        if self.missing().is_some() {
            return Vec::new(); // the function has failed before it had replayed the whole journal
        }
        let causes = HashSet::from_iter(causes.iter().copied());
        let mut again = self.unhandled_failures(&causes, named.is_some());
        if let Some(named) = named {
            let failed = self.failures.iter().map(|each| each.call);
            again.extend(failed.filter(|call| named.contains(call)));
        }
        again.extend(self.canceled_siblings(&again));
        // The function has not received these.
        again.extend(
            self.open
                .iter()
                .filter(|call| self.error_of(**call).is_some()),
        );

        let mut seen = HashSet::new();
        again.retain(|call| seen.insert(*call));
        for call in &again {
            let is_final = self.error_of(*call).is_some_and(|ended| ended.is_final);
            self.events.extend(
                self.calls[call]
                    .record
                    .map(|id| Event::Void { id, is_final }),
            );
        }
        again
    }

    pub(super) fn error_of(&self, call: CallId) -> Option<Ended> {
        self.record(call)?.error()
    }

    /// The failed and canceled calls after which nothing has succeeded.
    fn unhandled_failures(&self, causes: &HashSet<CallId>, defers: bool) -> Vec<CallId> {
        let has_error = |call| self.error_of(call).is_some();
        // A fallback that submits a subtask has failed if the subtask has.
        let failed = self.failures.iter().filter(|each| has_error(each.call));
        let failed_subtasks: HashSet<_> = failed
            .map(|each| &self.calls[&each.call].began)
            .filter(|began| began.kind == RESULT)
            .map(|began| &began.name)
            .collect();
        let (mut last_success, mut last_join, mut handled) = (None, None, HashSet::new());
        let mut last_orphan = None; // of the successes in branches that follow no known call
        for (&id, call) in self.calls.iter().rev() {
            let is_in_vain =
                call.began.kind == SUBTASK && failed_subtasks.contains(&call.began.name);
            // Before RetryLater, a sleep, a recorded value or a clean-up is no fallback.
            let is_idle = call.began.kind == SLEEP || call.began.kind == CLEANUP;
            let is_backoff = defers && (is_idle || call.is_value);
            let has_succeeded = call.is_delivered && !(has_error(id) || is_in_vain || is_backoff);
            last_success = last_success.max(has_succeeded.then_some(id));
            if has_succeeded && call.follows.is_none() && !call.began.main && !call.is_decision {
                last_orphan = last_orphan.max(Some(id));
            }
            if has_succeeded || handled.contains(&id) {
                handled.extend(call.follows);
                handled.extend(call.joined.iter().copied());
                last_join = last_join.max(call.joins.then_some(id));
            } else if self.has_acted(id) {
                // Another branch has ended the attempt before this fallback got its outcome.
                handled.extend(call.follows.filter(|earlier| !causes.contains(earlier)));
            }
        }
        let last_call = self.calls.keys().next_back().copied();
        let is_handled = |&Failure { call, latest }: &Failure| {
            if !causes.contains(&call) && !has_error(call) {
                return last_call > Some(latest); // the function has continued after a cancellation
            }
            if !causes.is_empty() && !causes.contains(&call) {
                return handled.contains(&call) || last_success > Some(latest);
            }
            // A spawned task follows no call, and can still be a fallback of the function.
            let is_main = self.calls[&call].began.main;
            let has_hidden_fallback = is_main && causes.is_empty() && last_orphan > Some(latest);
            handled.contains(&call) || last_join > Some(latest) || has_hidden_fallback
        };
        self.failures
            .iter()
            .filter(|each| !is_handled(each))
            .map(|each| each.call)
            .collect()
    }

    /// Whether a step has a result or a subtask runs, even if the function has received nothing.
    fn has_acted(&self, id: CallId) -> bool {
        let (call, ended) = (
            &self.calls[&id],
            self.record(id).and_then(|record| record.ended),
        );
        if call.began.kind == RESULT {
            return self.error_of(id).is_none();
        }
        call.began.kind == STEP && !call.is_decision && ended.is_some_and(|ended| !ended.error)
    }

    /// An error cancels the other branches of its group. If it runs again, so must they.
    fn canceled_siblings(&self, void: &[CallId]) -> Vec<CallId> {
        let positions = void
            .iter()
            .filter_map(|call| Some(self.error_of(*call)?.at));
        let Some(first) = positions.min() else {
            return Vec::new();
        };
        let is_canceled_later = |call: &CallId| {
            let dropped = self.record(*call).and_then(|record| record.dropped);
            dropped.is_some_and(|dropped| dropped.after >= first)
        };
        self.failures
            .iter()
            .map(|each| each.call)
            .filter(is_canceled_later)
            .collect()
    }
}
