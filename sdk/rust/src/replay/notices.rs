//! Finds the places where a function has left the contract of replay.

use std::collections::HashSet;

use super::calls::{Call, CallId};
use super::machine::Machine;
use crate::rows::{RESULT, STEP};

/// A function may catch a final error and go on, so only this many runs without a call report it.
const IDLE_RUNS: i64 = 5;

/// A `warning` row that names a call and its safe form. Unlike a mismatch, it changes no outcome
/// and pauses no worker, not even a strict one.
pub(crate) struct Notice {
    pub code: &'static str,
    pub text: String,
}

impl Machine {
    /// The notice about the result of `fail`. `defers`: the function itself has returned
    /// `RetryLater`.
    pub fn retry_notice(&self, again: &[CallId], defers: bool, attempt: i64) -> Option<Notice> {
        let again = HashSet::from_iter(again.iter().copied());
        match self.reaction_notice(&again) {
            None if defers => self.kept_error_notice(&again, attempt),
            notice => notice,
        }
    }

    /// Reports the first call that has followed an error which runs again. No call follows a
    /// cancellation in its branch, because a canceled future is dropped.
    fn reaction_notice(&self, again: &HashSet<CallId>) -> Option<Notice> {
        let is_taken_back = |id: &CallId| again.contains(id) && self.has_repeatable_error(*id);
        self.calls_of_program().find_map(|(_, call)| {
            let failed = &self.calls[&call.follows.filter(is_taken_back)?];
            let text = format!(
                "{} {:?} has followed an error of {:?}, which a retry takes back: give the failing \
                 step `attempts`, or clean up with `on_abort`",
                call.began.kind, call.began.name, failed.began.name
            );
            Some(Notice {
                code: "reaction",
                text,
            })
        })
    }

    /// Reports the last error that `RetryLater` does not repeat, if the run has only replayed. If
    /// that error is the reason for the delay, each further run ends in the same way.
    fn kept_error_notice(&self, again: &HashSet<CallId>, attempt: i64) -> Option<Notice> {
        let mut outcomes = self
            .calls_of_program()
            .filter_map(|(id, _)| self.record(*id)?.ended);
        if outcomes.any(|ended| ended.at > self.journal().last) {
            return None;
        }
        let mut repeated = self
            .calls_of_program()
            .filter(|(id, _)| again.contains(*id));
        if repeated.any(|(id, _)| self.has_repeatable_error(*id)) {
            return None; // The next run repeats a call, so it can end in another way.
        }
        let kept = self
            .calls_of_program()
            .rfind(|(id, _)| self.has_repeatable_error(**id));
        let Some((_, kept)) = kept else {
            return self
                .final_error_notice(again)
                .or_else(|| self.idle_notice(attempt));
        };
        let text = format!(
            "RetryLater does not repeat {} {:?}, because a later call has succeeded: to repeat it, \
             return `Error::retry_later(pause, error.to_string())`",
            kept.began.kind, kept.began.name
        );
        Some(Notice {
            code: "kept error",
            text,
        })
    }

    /// Reports the last step that `RetryLater` asks for in vain. All errors are final.
    fn final_error_notice(&self, again: &HashSet<CallId>) -> Option<Notice> {
        let (_, step) = self
            .calls_of_program()
            .filter(|(id, _)| again.contains(*id) && self.error_of(**id).is_some())
            .rfind(|(_, call)| call.began.kind == STEP && !call.is_decision)?;
        let text = format!(
            "RetryLater does not repeat step {:?}, because its TaskFailed is final: to repeat it, \
             return RetryLater inside the step, or give it more `attempts`",
            step.began.name
        );
        Some(Notice {
            code: "kept error",
            text,
        })
    }

    /// Reports the last final error of a step or a subtask, after several runs without a new call.
    fn idle_notice(&self, attempt: i64) -> Option<Notice> {
        let mut records = self
            .calls_of_program()
            .filter_map(|(id, _)| self.record(*id));
        if records.any(|record| attempt - record.attempt < IDLE_RUNS) {
            return None;
        }
        let (_, failed) = self
            .calls_of_program()
            .filter(|(id, call)| self.error_of(**id).is_some() && !call.is_decision)
            .rfind(|(_, call)| call.began.kind == STEP || call.began.kind == RESULT)?;
        let text = format!(
            "RetryLater does not repeat {:?}, because its failure is final: to try again, call it \
             in a loop",
            failed.began.name
        );
        Some(Notice {
            code: "kept error",
            text,
        })
    }

    /// The calls that have a record, except those of a fan-out's coordinator.
    fn calls_of_program(&self) -> impl DoubleEndedIterator<Item = (&CallId, &Call)> {
        self.calls
            .iter()
            .filter(|(_, call)| call.record.is_some() && !(call.is_decision && call.keyed))
    }

    /// Whether a call has an error that a further attempt can take back, without an operator.
    fn has_repeatable_error(&self, call: CallId) -> bool {
        self.error_of(call).is_some_and(|ended| !ended.is_final) && !self.calls[&call].is_decision
    }
}
