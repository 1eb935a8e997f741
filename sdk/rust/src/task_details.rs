//! What explains a task: its input, its attempts, and the tree of its subtasks.

use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::errors::Error;
use crate::file::reading_files;
use crate::questions::Question;
use crate::reference::has_objects;
use crate::sealing::SEALED;
use crate::task::Task;
use crate::times::optional_time_ms;
use crate::values::Decoded;
use crate::wire::{WireMessage, header, integer, list, optional_text, text, time_ms};

/// One delivery of a task to a worker. Only who may receive from the mailbox gets `worker` and `traceback`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attempt {
    /// The number of the attempt: 1, 2, 3 ...
    pub attempt: i64,
    /// The host and the process.
    pub worker: String,
    /// When the worker got the task.
    pub started: SystemTime,
    /// When the attempt has ended.
    pub ended: Option<SystemTime>,
    /// How it has ended, or "".
    pub outcome: String,
    /// Why it has failed.
    pub reason: String,
    /// Where the function has failed.
    pub traceback: String,
}

/// One task in [`Task::tree`].
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(missing_docs)] // TaskStatus explains the other fields
pub struct TaskNode {
    /// Names the task in this tree; "" for the first one.
    pub node: String,
    /// The `node` of its parent.
    pub parent: Option<String>,
    pub mail_address: String,
    /// The name of its agent, or "".
    pub agent: String,
    /// The id of the task, or "" if this user may not know it.
    pub id: String,
    pub state: String,
    pub reason: String,
    pub attempt: i64,
    pub created: SystemTime,
    pub updated: SystemTime,
    /// The open question of the task.
    pub question: Option<Question>,
}

impl Task {
    /// Get what the caller has submitted, or `None` if it is gone or sealed. A large file decodes as [`File`](crate::File).
    pub async fn input<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        let Some((input, has_files)) = self.stored_input().await? else {
            return Ok(None);
        };
        reading_files(has_files.then(|| self.client.origin()), || {
            input.decode().map(Some)
        })
    }

    /// The input, and whether its references are files.
    pub(crate) async fn stored_input(&self) -> Result<Option<(Decoded, bool)>, Error> {
        let details = self.details().await?;
        let input = details.get("input").map(WireMessage::from).transpose()?;
        let plain =
            input.filter(|input| !self.is_sealed() && header(&input.headers, SEALED).is_none());
        plain
            .map(|input| Ok((input.value()?, has_objects(&input.headers))))
            .transpose()
    }

    /// Get the latest attempts, the oldest first.
    pub async fn attempts(&self) -> Result<Vec<Attempt>, Error> {
        self.client.try_key(&self.address()).await; // without it, the request succeeds too, but has no tracebacks
        let attempt = |item: &Value| Attempt {
            attempt: integer(&item["attempt"]),
            worker: text(&item["worker"]),
            started: time_ms(&item["started_ms"]),
            ended: optional_time_ms(&item["ended_ms"]),
            outcome: text(&item["outcome"]),
            reason: text(&item["reason"]),
            traceback: text(&item["traceback"]),
        };
        Ok(list(&self.details().await?["attempts"])
            .iter()
            .map(attempt)
            .collect())
    }

    pub(crate) async fn details(&self) -> Result<Value, Error> {
        self.get(
            &self.client,
            Duration::ZERO,
            &json!({"limit": 0, "details": true}),
        )
        .await
    }

    /// Get this task, and then all its descendants in the order of their creation.
    pub async fn tree(&self) -> Result<Vec<TaskNode>, Error> {
        let (address, mut nodes, mut after) = (self.current_address().await?, Vec::new(), None);
        loop {
            let reply = self
                .client
                .call(
                    "TASK.TREE",
                    &[&address, self.parts().1],
                    json!({"after": after}),
                )
                .await?;
            for item in list(&reply["tasks"]) {
                nodes.push(self.node_from(item)?);
            }
            after = optional_text(&reply["next"]);
            if after.is_none() {
                return Ok(nodes);
            }
        }
    }

    fn node_from(&self, item: &Value) -> Result<TaskNode, Error> {
        let mail_address = text(&item["mail_address"]);
        Ok(TaskNode {
            node: text(&item["node"]),
            parent: item["parent"].as_str().map(Into::into),
            id: optional_text(&item["task"])
                .map(|task| format!("{mail_address}/{task}"))
                .unwrap_or_default(),
            mail_address,
            agent: text(&item["agent"]),
            state: text(&item["state"]),
            reason: text(&item["reason"]),
            attempt: integer(&item["attempt"]),
            created: time_ms(&item["created_ms"]),
            updated: time_ms(&item["updated_ms"]),
            question: self.question_from(&item["question"])?,
        })
    }
}
