//! Task groups: many tasks of one mailbox that a caller submits and follows together. docs/build/tasks.md has the rules.
//!
//! The broker knows each task of a group by its index. So a caller can send all tasks again, and only the missing ones are new.
//!
//! The id of a sealed group also names its agent and contains an id, as that of a sealed task does. The id of the first message
//! of each task follows from this id and the index. So the broker cannot exchange the results of two tasks.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tracing::warn;

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::input_digest::{digest_text, group_digest};
use crate::keys::hex_digest;
use crate::message::{Payload, public_address};
use crate::options::{Headers, Reply, SendMessage, SendOptions, TaskResult};
use crate::patience::{end_after, time_until};
use crate::retry::in_order;
use crate::sealing::{Head, MessageSeal};
use crate::stream::{Cursor, Items};
use crate::task::{IdParts, TASK_WAIT, Task, follow};
use crate::wire::{
    encode_message, integer, list, milliseconds, optional_text, send_headers, short_reason, text,
};

const TASKS_MAX: usize = 100_000; // the limit of the broker
const BATCH_REQUESTS_MAX: usize = 100; // requests in flight; they share a commit
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024; // of their payloads, so that the last one is answered before its deadline

/// The state of a task group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TaskGroupStatus {
    /// The number of tasks of the group.
    pub count: i64,
    /// How many of them the broker has.
    pub sent: i64,
    /// The number of tasks in each state that has tasks.
    pub states: BTreeMap<String, i64>,
    /// Whether no more tasks will end.
    pub ended: bool,
    /// Whether somebody has canceled the group.
    pub canceled: bool,
}

/// The tasks of [`Client::submit_many`]. Any client can follow them with the [`id`](Self::id), which is a secret, as that of a
/// task.
#[derive(Clone)]
pub struct TaskGroup {
    client: Client,
    id: String,
    parts: IdParts,
}

impl TaskGroup {
    /// The id of the group, for [`Client::task_group`].
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Get the state of the group now.
    pub async fn status(&self) -> Result<TaskGroupStatus, Error> {
        let reply = self.get(Duration::ZERO, json!({"limit": 0})).await?;
        let states = reply["states"].as_object().into_iter().flatten();
        Ok(TaskGroupStatus {
            count: integer(&reply["count"]),
            sent: integer(&reply["sent"]),
            states: states
                .map(|(state, count)| (state.clone(), integer(count)))
                .collect(),
            ended: reply["ended"] == true,
            canceled: reply["canceled"] == true,
        })
    }

    /// Get each task when it has ended, also without a result. [`Task::index`] is the position of its payload.
    pub fn as_completed(&self) -> Items<Task> {
        Items::of(Ends::new(self))
    }

    /// Get each task that waits for an answer, once for each question, until the group has ended. [`Task::question`] is what it
    /// or one of its subtasks asks, and [`Task::answer`] answers this question.
    pub fn questions(&self) -> Items<Task> {
        Items::of(Questions::new(self, true))
    }

    /// Like [`questions`](Self::questions), but only the tasks that wait now.
    pub fn open_questions(&self) -> Items<Task> {
        Items::of(Questions::new(self, false))
    }

    /// Wait until all tasks have ended, and return their results in the order of the payloads.
    ///
    /// The error is `TaskFailed` as soon as one task has ended without a result, and `Timeout` after
    /// [`timeout`](TaskResult::timeout). The other tasks continue in both cases.
    pub fn results<T: DeserializeOwned + Send + 'static>(&self) -> TaskResult<Reply<Vec<T>>> {
        let mut ends = Ends::new(self);
        TaskResult::call(move |options| async move {
            let (limit, mut results) = (options.timeout.unwrap_or(Duration::MAX), BTreeMap::new());
            let collected = ends.collect(end_after(options.timeout), &mut results).await;
            if collected.as_ref().is_err_and(Error::is_unavailable) && !ends.has_time() {
                let text = format!(
                    "not all results after {} s: {} tasks are completed",
                    limit.as_secs_f64(),
                    results.len()
                );
                return Err(Error::new("TIMEOUT", text));
            }
            collected?;
            if results.len() < ends.count {
                let reason = format!(
                    "the group has ended without {} of its {} tasks",
                    ends.count - results.len(),
                    ends.count
                );
                return Err(Error::TaskFailed {
                    reason,
                    state: "canceled".into(),
                });
            }
            Ok(results.into_values().collect())
        })
    }

    /// Cancel all tasks that have not ended.
    pub async fn cancel(&self, reason: &str) -> Result<(), Error> {
        let fields = json!({"reason": optional_text(&short_reason(reason).into())});
        self.client
            .call(
                "TASKGROUP.CANCEL",
                &[&self.parts.address, &self.parts.name],
                fields,
            )
            .await
            .map(drop)
    }

    async fn get(&self, wait: Duration, fields: Value) -> Result<Value, Error> {
        self.client
            .read(
                "TASKGROUP.GET",
                &self.parts.address,
                &self.parts.name,
                wait,
                &fields,
            )
            .await
    }

    fn task(&self, item: &Value) -> Result<Task, Error> {
        let (index, mut id) = (
            integer(&item["index"]) as usize,
            format!("{}/{}", self.parts.address, text(&item["task"])),
        );
        if let Some((key_id, sealed_id)) = &self.parts.sealed {
            id = format!("{id}.{key_id}.{}", first_id(sealed_id, index));
        }
        Ok(self.client.task(&id)?.with_index(index))
    }
}

/// A position in the tasks of a group, in the order of their ends.
struct Ends {
    group: TaskGroup,
    after: i64,
    count: usize, // of all tasks
    page: VecDeque<Task>,
    has_ended: bool,
    is_question_logged: bool,
    end: Option<Instant>, // of the call that waits for the results
}

impl Ends {
    fn new(group: &TaskGroup) -> Self {
        Self {
            group: group.clone(),
            after: 0,
            count: 0,
            page: VecDeque::new(),
            has_ended: false,
            is_question_logged: false,
            end: None,
        }
    }

    fn has_time(&self) -> bool {
        !time_until(self.end).is_zero()
    }

    async fn read(&mut self) -> Result<(), Error> {
        let get = || {
            let wait = TASK_WAIT.min(time_until(self.end));
            let fields = json!({"after": self.after, "limit": BATCH_REQUESTS_MAX, "max_wait_ms": milliseconds(wait)});
            self.group.get(wait, fields)
        };
        let reply = follow(get, self.end).await?;
        self.page = list(&reply["tasks"])
            .iter()
            .map(|item| self.group.task(item))
            .collect::<Result<_, _>>()?;
        if !list(&reply["questions"]).is_empty() && self.page.is_empty() && !self.is_question_logged
        {
            let address = public_address(&self.group.parts.address);
            warn!(
                "a task of a group of {address} waits for an answer: use `questions`, or `mq9 task group questions`"
            );
            self.is_question_logged = true;
        }
        (self.after, self.count) = (integer(&reply["next"]), integer(&reply["count"]) as usize);
        self.has_ended = reply["ended"] == true
            && (self.page.is_empty() || self.after >= integer(&reply["sent"]));
        Ok(())
    }

    /// Add the results of all tasks, by their indexes.
    async fn collect<T: DeserializeOwned + Send + 'static>(
        &mut self,
        end: Option<Instant>,
        results: &mut BTreeMap<usize, T>,
    ) -> Result<(), Error> {
        (self.end, self.group.client) = (end, self.group.client.until(end));
        while !self.has_ended {
            self.read().await?;
            // After the limit, only a full page says that more tasks have ended already.
            let is_late = !self.has_time() && self.page.len() < BATCH_REQUESTS_MAX;
            let tasks = take(&mut self.page);
            let page = in_order(
                tasks
                    .iter()
                    .map(|task| task.result::<T>().timeout(time_until(end)).into_future())
                    .collect(),
            )
            .await;
            for (task, result) in tasks.iter().zip(page) {
                let index = task.index().unwrap_or_default();
                results.insert(index, result.map_err(|failure| naming(index, failure))?);
            }
            if is_late && !self.has_ended {
                return Err(Error::new("TIMEOUT", "some tasks have not ended"));
            }
        }
        Ok(())
    }
}

impl Cursor for Ends {
    type Item = Task;

    async fn next(&mut self) -> Result<Option<Task>, Error> {
        while self.page.is_empty() && !self.has_ended {
            self.read().await?;
        }
        Ok(self.page.pop_front())
    }
}

/// A position in the questions of a group.
struct Questions {
    group: TaskGroup,
    after: i64,
    follows: bool,
    wait: Duration, // the first request does not wait
    page: VecDeque<Value>,
    has_ended: bool,
}

impl Questions {
    fn new(group: &TaskGroup, follows: bool) -> Self {
        Self {
            group: group.clone(),
            after: 0,
            follows,
            wait: Duration::ZERO,
            page: VecDeque::new(),
            has_ended: false,
        }
    }

    async fn read(&mut self) -> Result<(), Error> {
        let (wait_ms, limit) = (milliseconds(self.wait), BATCH_REQUESTS_MAX);
        // No end of a task ends the wait.
        let fields = json!({"after": TASKS_MAX, "questions_after": self.after, "limit": limit, "max_wait_ms": wait_ms, "subtasks": true});
        let reply = follow(|| self.group.get(self.wait, fields.clone()), None).await?;
        let next = integer(&reply["next_question"]);
        self.has_ended = reply["ended"] == true || (next == self.after && !self.follows);
        (self.page, self.after) = (list(&reply["questions"]).to_vec().into(), next);
        self.wait = if self.follows {
            TASK_WAIT
        } else {
            Duration::ZERO
        };
        Ok(())
    }
}

impl Cursor for Questions {
    type Item = Task;

    async fn next(&mut self) -> Result<Option<Task>, Error> {
        loop {
            while self.page.is_empty() && !self.has_ended {
                self.read().await?;
            }
            let Some(item) = self.page.front() else {
                return Ok(None);
            };
            let task = match item.get("question") {
                Some(question) => self.group.task(item)?.with_question_of_subtask(question),
                None => {
                    self.group
                        .task(item)?
                        .with_question(integer(&item["generation"]))
                        .await
                }
            };
            self.page.pop_front(); // not earlier, because the program can drop this call
            if let Some(task) = task? {
                return Ok(Some(task));
            }
        }
    }
}

impl Client {
    /// Open one task for each of 1 to 100,000 payloads: `client.submit_many("translator", texts).await?.results().await?`.
    ///
    /// The options are those of [`submit`](Self::submit), without `key`. With the same `msg_id` and payloads, a caller that was
    /// restarted gets its group again, and the missing tasks are sent. Without `msg_id`, a call that fails cancels the tasks
    /// that it has sent; a call that the program drops does not. Each request has the deadline of the client.
    pub fn submit_many(
        &self,
        mail_address: &str,
        payloads: impl IntoIterator<Item = impl Into<Payload>>,
    ) -> SendMessage<Reply<TaskGroup>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        let payloads: Vec<Payload> = payloads
            .into_iter()
            .take(TASKS_MAX + 1)
            .map(Into::into)
            .collect(); // it may have no end
        SendMessage::call(move |options| async move {
            let (client, payloads, options) = (&client, &payloads, &options);
            let submit = |address: String| async move {
                let seal = MessageSeal::of(&address, options);
                let sender = GroupSender {
                    seal,
                    client: client.clone(),
                    address,
                    options: options.clone(),
                };
                sender.check(payloads)?;
                sender.submit(payloads).await
            };
            client.at_address(&address, submit).await
        })
    }

    /// The task group with this id, for example one that another process has submitted.
    pub fn task_group(&self, id: &str) -> Result<TaskGroup, Error> {
        let parts = IdParts::of(id, "a task group: ADDRESS/GROUP")?;
        if let Some((key_id, _)) = &parts.sealed {
            self.core.sealer.name_of(key_id)?;
        }
        Ok(TaskGroup {
            client: self.clone(),
            id: id.into(),
            parts,
        })
    }
}

/// One call of `Client::submit_many`.
struct GroupSender {
    client: Client,
    address: String,
    options: SendOptions,
    seal: Option<MessageSeal>, // its head has the id of the group
}

impl GroupSender {
    /// Find the errors that need no broker, so that nothing is sent then.
    fn check(&self, payloads: &[Payload]) -> Result<(), Error> {
        if self.options.key.as_ref().is_some_and(|key| !key.is_empty()) {
            return Err(Error::invalid_request(
                "`submit_many` has no `key`: each task would replace the one before it",
            ));
        }
        if !(1..=TASKS_MAX).contains(&payloads.len()) {
            let problem = if payloads.is_empty() {
                "is empty"
            } else {
                "has too many items"
            };
            return Err(Error::invalid_request(format_args!(
                "payloads {problem}: a group has 1 to {TASKS_MAX} tasks"
            )));
        }
        for (index, payload) in payloads.iter().enumerate() {
            payload.bytes().map_err(|failure| naming(index, failure))?;
        }
        let mut headers = send_headers(self.options.clone(), None)?;
        encode_message(
            &payloads[0],
            &mut headers,
            self.seal_of(0),
            &self.client.core.sealer,
        )
        .map(drop)
    }

    /// The body of TASKGROUP.CREATE. Only a chosen `msg_id` can come again.
    fn declaration(&self, payloads: &[Payload]) -> Result<Value, Error> {
        let mut body = json!({"count": payloads.len()});
        if self.options.msg_id.as_ref().is_none_or(String::is_empty) {
            return Ok(body);
        }
        let (digest, sealer) = (group_digest(payloads)?, &self.client.core.sealer);
        body["input_digest"] = match &self.seal {
            Some(seal) => sealer.keyed_digests(&seal.head.id, &digest).into(),
            None => digest_text(&digest).into(),
        };
        if self.options.use_existing == Some(true) {
            body["use_existing"] = true.into();
        }
        Ok(body)
    }

    /// Create the group, or find it, and send its tasks.
    async fn submit(mut self, payloads: &[Payload]) -> Result<TaskGroup, Error> {
        let declaration = self.declaration(payloads)?;
        let mailbox = self
            .client
            .pin_recipient(&self.address, &mut self.options)
            .await?;
        let (client, own_id) = (
            &self.client,
            self.options
                .msg_id
                .clone()
                .filter(|msg_id| !msg_id.is_empty()),
        );
        let headers = Headers::from([(
            "mq9-msg-id".into(),
            own_id.clone().unwrap_or_else(|| client.core.ids.next()),
        )]);
        let request = Request {
            headers,
            ..Request::new(client.target("TASKGROUP.CREATE", &mailbox, &[])?)
        };
        let reply = client.send_command(request, &declaration).await?;
        let mut id = format!("{}/{}", public_address(&mailbox), text(&reply["group"]));
        if let Some(MessageSeal { recipient, head }) = &self.seal {
            id = format!(
                "{id}.{}.{}",
                client.core.sealer.recipient(recipient)?.id,
                head.id
            );
        }
        let group = client.task_group(&id)?;
        if reply["duplicate"] == true {
            let status = group.status().await?;
            if status.canceled || status.sent == status.count {
                return Ok(group);
            }
        }
        match self.send_all(&group.parts.name, payloads).await {
            Ok(()) | Err(Error::TaskEnded(_)) => Ok(group), // somebody may have canceled the group
            Err(failure) => {
                if own_id.is_none() {
                    // No program could get the results of the tasks that are sent.
                    let _ = group
                        .cancel("not all tasks of the group could be sent")
                        .await;
                }
                Err(failure)
            }
        }
    }

    async fn send_all(&self, group: &str, payloads: &[Payload]) -> Result<(), Error> {
        let (count, mut batch, mut size_bytes) = (payloads.len(), Vec::new(), 0);
        for (index, payload) in payloads.iter().enumerate() {
            size_bytes += payload.data.as_ref().map_or(0, Vec::len);
            batch.push(self.send(group, index, payload));
            if batch.len() == BATCH_REQUESTS_MAX
                || size_bytes >= BATCH_BYTES_MAX
                || index + 1 == count
            {
                in_order(take(&mut batch))
                    .await
                    .into_iter()
                    .collect::<Result<(), _>>()?;
                size_bytes = 0;
            }
        }
        Ok(())
    }

    async fn send(&self, group: &str, index: usize, payload: &Payload) -> Result<(), Error> {
        let (options, place) = (
            SendOptions {
                msg_id: None,
                ..self.options.clone()
            },
            format!("{group}.{index}"),
        );
        let headers = [("mq9-task", "new"), ("mq9-task-group", &place)];
        let reply = self
            .client
            .post(
                &self.address,
                payload,
                options,
                &headers,
                self.seal_of(index),
            )
            .await;
        reply.map(drop).map_err(|failure| naming(index, failure))
    }

    fn seal_of(&self, index: usize) -> Option<MessageSeal> {
        let MessageSeal { recipient, head } = self.seal.as_ref()?;
        let head = Head::new("message", &self.address, &first_id(&head.id, index), "");
        Some(MessageSeal {
            recipient: recipient.clone(),
            head,
        })
    }
}

/// Add the index of the task to an error. The reason of a `TaskFailed` stays that of the worker.
fn naming(index: usize, failure: Error) -> Error {
    failure.with_note(&format!("; this concerns the task for payloads[{index}]"))
}

/// The id of the envelope that opens a task of a sealed group.
fn first_id(sealed_id: &str, index: usize) -> String {
    hex_digest(format!("{sealed_id}.{index}").as_bytes(), 32)
}
