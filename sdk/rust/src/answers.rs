//! Who has answered a question, and who may. docs/design/approvals.md has the reasons.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::errors::Error;
use crate::logs::caution;
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::snapshots::Asked;
use crate::times::optional_time_ms;
use crate::wire::text;

pub(crate) const ANSWERED_HEADER: &str = "mq9-answered";
pub(crate) const ON_BEHALF_OF_HEADER: &str = "mq9-on-behalf-of";
/// The header of an answer whose question the program has not read.
pub(crate) const UNSEEN_HEADER: &str = "mq9-unseen";
/// The key of the record in the value of a row. A caller of release 0.10 shows the whole value as the
/// step's result if it has an unknown key. It knows this one, and ignores it in an answer.
pub(crate) const RECORD_KEY: &str = "types";
const UPGRADE_DELAY: Duration = Duration::from_secs(30); // An upgraded cluster gets its questions within this time.

/// What the broker has recorded about an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answered {
    /// The authenticated user, or "".
    pub user: String,
    /// When the broker has accepted it. `None` if the stored answer has no record.
    pub time: Option<SystemTime>,
    /// The person for whom the user claims to have answered, or "".
    pub on_behalf_of: String,
    /// Whether the deadline of the question has given the answer.
    pub is_default: bool,
}

impl Answered {
    pub(crate) fn from_record(fields: &Value) -> Self {
        Self {
            user: text(&fields["user"]),
            time: optional_time_ms(&fields["time_ms"]),
            on_behalf_of: text(&fields["on_behalf_of"]),
            is_default: fields["default"] == true,
        }
    }

    /// The record in the value of an answer's row.
    pub(crate) fn in_value(value: &Value) -> Self {
        let mut record = Self::from_record(&value[RECORD_KEY]);
        record.is_default |= value["default"] == true;
        record
    }
}

impl RunningTask {
    /// The record of the latest answer that `ask`, `ask_for` or `approve` has returned in this run.
    /// Each replay gets the same record, and [`save`](Self::save) clears it.
    pub fn last_answer(&self) -> Option<Answered> {
        self.last_answer_to("")
    }

    /// Like [`last_answer`](Self::last_answer), for the question with this name.
    pub fn last_answer_to(&self, name: &str) -> Option<Answered> {
        self.scope().run.state().last_answers.get(name).cloned()
    }

    pub(crate) fn on_answered(&self, name: Option<&str>, record: Answered) {
        let run = self.scope().run;
        let entries = ["", name.unwrap_or_default()].map(|name| (name.into(), record.clone()));
        run.state().last_answers.extend(entries);
    }
}

impl Run {
    /// Returns whether the worker must give the task back instead of asking. An older broker would
    /// ignore the approvers, and let anybody answer.
    pub async fn release_unless_enforced(&self, asked: Option<&Asked>) -> Result<bool, Error> {
        if asked.is_none_or(|asked| asked.rules.get("approvers").is_none()) {
            return Ok(false);
        }
        let link = &self.link;
        // The reply has `answers` only if all brokers keep records of answers.
        let probe = json!({"limit": 0, "answers": true});
        let reply = link.read("TASK.GET", &link.task, probe, Duration::ZERO);
        if reply.await?.get("answers").is_some() {
            return Ok(false);
        }
        let reason = "questions with approvers need the newest release on all brokers";
        caution(&format!("message {} waits: {reason}", link.current.msg_id));
        self.state().release = Some(Error::retry_later(UPGRADE_DELAY, reason));
        Ok(true)
    }
}
