//! The steps and signals of a task as its caller sees them.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde_json::{Value, json};

use crate::answers::{Answered, RECORD_KEY};
use crate::client::Client;
use crate::errors::Error;
use crate::message::Json;
use crate::options::{Reply, SendSignal};
use crate::rows::{ANSWER, CALLS, check_name};
use crate::sealing::{Head, TaskSeal, new_id, stored_name};
use crate::step_store::result_in;
use crate::task::Task;
use crate::times::optional_time_ms;
use crate::wire::{integer, list, text, time_ms};

// See docs/design/replay.md#journal.
const VALUE_FIELDS: [&str; 18] = [
    "exception",
    "nested_keys",
    "node",
    "base",
    "types",
    "fits",
    "unfit",
    "class",
    "subclasses",
    "candidates",
    "result",
    "bytes",
    "parts",
    "default",
    "id",
    "reason",
    "state",
    "$sealed",
];

/// What a function has stored: [`Task::steps`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredStep {
    /// The number of the step, which rises with each step.
    pub number: i64,
    /// "step", "failure" (of one try), "sleep", "wait" (for a signal), "signal", "answer", "subtask", "result" (of a subtask),
    /// "send", "cleanup" or "warning".
    pub kind: String,
    /// The name of the step. For a sealed task, it is a hash.
    pub name: String,
    /// When the broker has stored it.
    pub time: SystemTime,
    /// The attempt of the task.
    pub attempt: i64,
    /// How long the try has taken.
    pub duration: Duration,
    /// The end of a sleep or a wait, or the time of the next try.
    pub due: Option<SystemTime>,
    /// Why the try has failed.
    pub error: String,
    /// The result of the step. Only a client that may receive from the mailbox gets it, and not for
    /// a sealed task. A large result is a reference.
    pub result: Json,
    /// Who has given an answer. It is `None` for other kinds, and whenever `result` is hidden.
    pub answered: Option<Answered>,
}

impl StoredStep {
    /// Returns the steps, without the rows that only record the order of calls.
    pub(crate) fn all_in(rows: &[Value]) -> Vec<Self> {
        rows.iter()
            .filter(|row| row["kind"] != CALLS)
            .map(Self::from_reply)
            .collect()
    }

    fn from_reply(fields: &Value) -> Self {
        let value = fields["value"].clone();
        // A worker without an mq9 client can store a value of any form.
        let is_of_client = value.as_object().is_some_and(|fields| {
            fields
                .keys()
                .all(|name| VALUE_FIELDS.contains(&name.as_str()))
        });
        Self {
            number: integer(&fields["number"]),
            kind: text(&fields["kind"]),
            name: text(&fields["name"]),
            time: time_ms(&fields["time_ms"]),
            attempt: integer(&fields["attempt"]),
            duration: Duration::from_millis(integer(&fields["duration_ms"]).unsigned_abs()),
            due: optional_time_ms(&fields["due_ms"]),
            error: text(&fields["error"]),
            answered: (fields["kind"] == ANSWER && value.get(RECORD_KEY).is_some())
                .then(|| Answered::in_value(&value)),
            result: Json::plain(if is_of_client {
                result_in(value).into_json()
            } else {
                value
            }),
        }
    }
}

/// A signal that was accepted, but that no `wait_for` has returned.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadSignal {
    /// The number of the signal, which rises with each signal of the task.
    pub number: i64,
    /// The name of the signal. For a sealed task, it is a hash.
    pub name: String,
    /// When it has arrived.
    pub time: SystemTime,
}

impl UnreadSignal {
    pub(crate) fn from_reply(fields: &Value) -> Self {
        Self {
            number: integer(&fields["number"]),
            name: text(&fields["name"]),
            time: time_ms(&fields["time_ms"]),
        }
    }
}

impl Client {
    /// A signal as the broker gets it.
    pub(crate) fn signal_fields(
        &self,
        seal: Option<&TaskSeal>,
        name: &str,
        value: &Json,
    ) -> Result<Value, Error> {
        check_name(name, "signal")?;
        let mut fields =
            json!({"name": stored_name(seal.map_or("", |seal| &seal.id), name), "value": value.0});
        if let Some(seal) = seal {
            let head = Head::new("signal", &seal.address, &new_id(), &seal.id);
            fields["value"] = self.core.sealer.seal_value(&seal.agent, &head, &fields)?;
        }
        Ok(fields)
    }
}

impl Task {
    /// Get what the function has stored: steps, failed tries, sleeps, signals and so on. `after` is 0, or the `number` of a known one.
    pub async fn steps(&self, mut after: i64) -> Result<Vec<StoredStep>, Error> {
        let (address, mut steps) = (self.current_address().await?, Vec::new());
        self.client.try_key(&address).await; // without it, the request succeeds too, but has no results
        loop {
            let reply = self
                .client
                .call(
                    "TASK.STEPS",
                    &[&address, self.parts().1],
                    json!({"after": after, "values": true}),
                )
                .await?;
            steps.extend(StoredStep::all_in(list(&reply["steps"])));
            after = integer(&reply["next"]);
            if after == 0 {
                return Ok(steps);
            }
        }
    }

    /// Send a named value, which the function gets from [`wait_for`](crate::RunningTask::wait_for), also if it calls this later:
    /// `task.signal("paid", &20).await?`. Returns false if the task has ended.
    pub fn signal(&self, name: &str, value: &(impl Serialize + ?Sized)) -> SendSignal<Reply<bool>> {
        let (task, name, value) = (self.clone(), name.to_owned(), Json::new(value));
        SendSignal::call(move |options| async move {
            let fields = task
                .client
                .signal_fields(task.seal.as_ref(), &name, &value?)?;
            match task
                .change(
                    "TASK.SIGNAL",
                    &fields,
                    options.msg_id.filter(|msg_id| !msg_id.is_empty()),
                )
                .await
            {
                Err(Error::TaskEnded(_)) => Ok(false),
                reply => reply.map(|_| true),
            }
        })
    }

    /// Like [`retry`](Self::retry), but the task forgets the first step with this name, and all later ones. With "", it forgets all.
    pub async fn retry_from(&self, step: &str) -> Result<(), Error> {
        self.retry_with(json!({"from_step": if step.is_empty() { String::new() } else { self.stored_name(step) }})).await
    }

    /// Runs the task again from the step with this `number` of a [`StoredStep`].
    pub async fn retry_from_number(&self, number: i64) -> Result<(), Error> {
        self.retry_with(json!({"from_step": number})).await
    }

    /// Let all worker versions try a paused task again. Returns false if the task is not paused.
    pub async fn resume(&self) -> Result<bool, Error> {
        let address = self.current_address().await?;
        Ok(self
            .client
            .call("TASK.RESUME", &[&address, self.parts().1], json!({}))
            .await?["resumed"]
            == true)
    }

    pub(crate) fn stored_name(&self, name: &str) -> String {
        stored_name(self.seal.as_ref().map_or("", |seal| &seal.id), name)
    }
}
