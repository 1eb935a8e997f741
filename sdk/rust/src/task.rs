//! A task as its caller sees it.

use std::collections::HashMap;
use std::mem::take;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tracing::warn;

use crate::answers::{Answered, ON_BEHALF_OF_HEADER, UNSEEN_HEADER};
use crate::client::Client;
use crate::commands::Request;
use crate::content::Content;
use crate::errors::Error;
use crate::file::File;
use crate::long_numbers;
use crate::message::{Json, Payload, public_address};
use crate::options::{Answer, Move, Reply, SendOptions, TaskResult};
use crate::patience::{end_after, time_until};
use crate::reference::{BYTES, OBJECT, Reference, cluster_of, corrupted, name_cluster};
use crate::routing::Routing;
use crate::scope::Scope;
use crate::sealing::{
    Head, MessageSeal, SEALED, TaskSeal, is_sealed_value, new_id, without_content,
};
use crate::stream::{Cursor, Items};
use crate::subtasks::Child;
use crate::task_repair::Pause;
use crate::task_steps::UnreadSignal;
use crate::times::optional_time_ms;
use crate::values::{Decoded, TEXT, TYPE};
use crate::wire::{
    WireMessage, header, integer, list, milliseconds, optional_text, short_reason, text, time_ms,
};

pub(crate) const TASK_WAIT: Duration = Duration::from_secs(30); // one TASK.GET waits this long
// No task has so many events: a TASK.GET for later ones waits for the end of the task.
pub(crate) const GENERATION_MAX: i64 = 1 << 53;
const WHY_TIMEOUT: Duration = Duration::from_secs(1); // for the reason in the error of a call that is late already
const EVENTS_MAX: usize = 1000;

/// Something that happened to a task.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TaskEvent {
    /// The number of the event: 1, 2, 3 ...
    pub generation: i64,
    /// The state of the task afterwards.
    pub state: String,
    /// When it happened.
    pub time: SystemTime,
    /// What the worker reported or asked, or what the caller sent. Bytes that are no text decode as `Vec<u8>`. A sealed message
    /// is null, because only the worker can open it. So is a large file.
    pub value: Json,
    /// Why the task has failed.
    pub reason: String,
    #[cfg_attr(not(test), allow(dead_code))] // for the driver
    pub(crate) is_bytes: bool,
}

/// The state of a task, and its result if it is completed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TaskStatus {
    /// The id of the task.
    pub id: String,
    /// "submitted", "working", "input-required" or "auth-required", or for a task that has ended "completed", "failed",
    /// "rejected" or "canceled".
    pub state: String,
    /// Whether the task never changes again.
    pub has_ended: bool,
    /// The number of the latest event.
    pub generation: i64,
    /// The number of deliveries.
    pub attempt: i64,
    /// When the task was submitted.
    pub created: SystemTime,
    /// When the task has changed.
    pub updated: SystemTime,
    /// When the task fails, if it has not ended.
    pub deadline: Option<SystemTime>,
    /// When a delayed task becomes due.
    pub due: Option<SystemTime>,
    /// Why the task has failed.
    pub reason: String,
    /// The mailbox that contains the conversation.
    pub session: String,
    /// The result, or null.
    pub result: Json,
    /// Whether `result` is only a reference, which [`Task::result`] and [`Task::open_result`] follow.
    pub result_object: bool,
    /// Why the task waits, as a sentence for people, or "".
    pub waiting: String,
    /// The reason why the task waits, as a code for programs, for example "no_worker",
    /// "workers_busy", "key_in_use", "rate_limit", "retry" or "answer".
    pub waiting_code: String,
    /// Why the task has gone to its agent, if it was submitted to a capability.
    pub routing: Option<Routing>,
    /// The `msg_id` of its caller, or "".
    pub msg_id: String,
    /// The tags of its first message.
    pub tags: Vec<String>,
    /// The names of the steps that have been running for more than a second.
    pub running: Vec<String>,
    /// The start of the input. Only `task_list` sets it.
    pub input_preview: String,
    /// Counts failures, while `attempt` also counts the runs after a wait.
    pub failed_attempts: i64,
    /// The task has ended without reading them.
    pub unread_signals: Vec<UnreadSignal>,
    /// The number of replay warnings. [`Task::steps`] has their texts.
    pub warnings: i64,
    /// The calls that differ, if a replay has paused the task.
    pub pause: Option<Pause>,
    /// Who has answered the questions of the task, the oldest answer first.
    pub answers: Vec<Answered>,
    pub(crate) has_files: bool, // in the result
    is_raised: bool,            // the reason has the text of an error
}

impl TaskStatus {
    pub(crate) fn from_reply(id: String, fields: &Value) -> Self {
        let state = text(&fields["state"]);
        Self {
            id,
            has_ended: has_ended(&state),
            state,
            generation: integer(&fields["generation"]),
            attempt: integer(&fields["attempt"]),
            created: time_ms(&fields["created_ms"]),
            updated: time_ms(&fields["updated_ms"]),
            deadline: optional_time_ms(&fields["deadline_ms"]),
            due: optional_time_ms(&fields["due_ms"]),
            reason: text(&fields["reason"]),
            session: text(&fields["session"]),
            result: Json::plain(fields["result"].clone()),
            result_object: fields["result_object"] == true && !is_sealed_value(&fields["result"]),
            waiting: text(&fields["waiting"]["text"]),
            waiting_code: text(&fields["waiting"]["code"]),
            routing: fields
                .get("routing")
                .and_then(|routing| Routing::deserialize(routing).ok()),
            msg_id: text(&fields["msg_id"]),
            tags: list(&fields["tags"]).iter().map(text).collect(),
            running: list(&fields["running"]).iter().map(text).collect(),
            input_preview: text(&fields["input_preview"]),
            failed_attempts: integer(&fields["failed_attempts"]),
            unread_signals: list(&fields["unread_signals"])
                .iter()
                .map(UnreadSignal::from_reply)
                .collect(),
            warnings: integer(&fields["warnings"]),
            pause: Pause::from_waiting(&fields["waiting"]),
            answers: list(&fields["answers"])
                .iter()
                .map(Answered::from_record)
                .collect(),
            has_files: fields["result_files"] == true,
            is_raised: fields["raised"] == true,
        }
    }

    /// The error is `TaskFailed` for another end.
    pub(crate) fn completed(self) -> Result<Self, Error> {
        if self.state == "completed" {
            Ok(self)
        } else {
            Err(Error::TaskFailed {
                reason: self.reason,
                state: self.state,
            })
        }
    }

    /// The reference, if the whole result is a file.
    pub(crate) fn file(&self) -> Option<Reference> {
        let reference = (self.result_object || self.has_files)
            .then(|| Reference::of_file(&self.result.0))??;
        (!self.result_object || reference.kind == BYTES).then_some(reference)
    }
}

/// The event of a question of the task itself, whose id is `.N` or, beside another wait, 16 zeros
/// and `.N`. None for the question of a subtask.
pub(crate) fn own_generation(question_id: &str) -> Option<i64> {
    match question_id.split_once('.')? {
        ("" | "0000000000000000", generation) => generation.parse().ok(),
        _ => None,
    }
}

fn is_asking(state: &str) -> bool {
    ["input-required", "auth-required"].contains(&state)
}

fn has_ended(state: &str) -> bool {
    ["completed", "failed", "rejected", "canceled"].contains(&state)
}

/// A task as its caller sees it. The caller can disconnect, and any client can continue with the [`id`](Self::id).
///
/// The id is a secret: who knows it can read the task, answer its questions, and cancel it. The id of a sealed task also names
/// its agent and its first message: the client then accepts only values that this agent has sealed for this task. Any other
/// value is the error `NOT_SEALED`.
#[derive(Clone)]
pub struct Task {
    pub(crate) client: Client,
    id: String,
    given_address: String, // it can have the owner token, which the id lacks
    index: Option<usize>,
    question: Option<Json>,
    question_id: Option<String>,          // if a subtask asks it
    pub(crate) child: Option<Arc<Child>>, // if its parent has submitted it
    pub(crate) seal: Option<TaskSeal>,
    pub(crate) askers: Arc<Mutex<HashMap<String, TaskSeal>>>, // by the ids of subtasks' questions
    state: Arc<Mutex<State>>,
}

struct State {
    address: String, // changes when the broker moves the task to another agent
    last_event: i64,
    question: Value,                // the value of this event, as the broker has it
    knows_own_question: bool,       // then an answer without an id is never for a subtask
    shown_question: Option<String>, // the id of the last one in the live output
}

/// What the id of a task or a task group contains.
#[derive(Clone)]
pub(crate) struct IdParts {
    pub address: String,
    /// The id that the broker knows.
    pub name: String,
    /// For a sealed task: the id of the agent's key, and the id of the envelope.
    pub sealed: Option<(String, String)>,
}

impl IdParts {
    /// An error says that the text is not the id of `form`.
    pub fn of(id: &str, form: &str) -> Result<Self, Error> {
        let invalid = || Error::invalid_request(format_args!("{id:?} is not the id of {form}"));
        let (address, rest) = id.rsplit_once('/').ok_or_else(invalid)?;
        let is_hex = |text: &str, size| {
            text.len() == size
                && text
                    .bytes()
                    .all(|each| matches!(each, b'0'..=b'9' | b'a'..=b'f'))
        };
        let (name, sealed) = match rest.split('.').collect::<Vec<_>>()[..] {
            [name, ..] if address.is_empty() || name.is_empty() => return Err(invalid()),
            [name] => (name, None),
            [name, key_id, id] if is_hex(key_id, 16) && is_hex(id, 32) => {
                (name, Some((key_id.into(), id.into())))
            }
            _ => return Err(invalid()),
        };
        Ok(Self {
            address: address.into(),
            name: name.into(),
            sealed,
        })
    }
}

impl Task {
    pub(crate) fn new(client: Client, id: &str) -> Result<Self, Error> {
        let IdParts {
            address, sealed, ..
        } = IdParts::of(id, "a task: ADDRESS/TASK")?;
        let mut seal = None;
        if let Some((key_id, id)) = sealed {
            let agent = client.core.sealer.name_of(&key_id)?.into();
            seal = Some(TaskSeal {
                address: public_address(&address).into(),
                id,
                agent,
            });
        }
        let state = State {
            address,
            last_event: 0,
            question: Value::Null,
            knows_own_question: false,
            shown_question: None,
        };
        Ok(Self {
            client,
            id: id.into(),
            given_address: String::new(),
            askers: Arc::default(),
            index: None,
            question: None,
            question_id: None,
            child: None,
            seal,
            state: Arc::new(Mutex::new(state)),
        })
    }

    pub(crate) fn with_index(self, index: usize) -> Self {
        Self {
            index: Some(index),
            ..self
        }
    }

    pub(crate) fn with_given_address(self, address: &str) -> Self {
        Self {
            given_address: address.into(),
            ..self
        }
    }

    pub(crate) fn with_child(self, child: Child) -> Self {
        Self {
            child: Some(Arc::new(child)),
            ..self
        }
    }

    /// The position of its payload, if a [`TaskGroup`](crate::TaskGroup) has returned the task.
    pub fn index(&self) -> Option<usize> {
        self.index
    }

    /// What the task or one of its subtasks asks, if [`TaskGroup::questions`](crate::TaskGroup::questions) has returned it.
    pub fn question(&self) -> Option<&Json> {
        self.question.as_ref()
    }

    /// The task with the question in this event, or None if it does not wait for this answer any more.
    pub(crate) async fn with_question(self, generation: i64) -> Result<Option<Self>, Error> {
        let fields = json!({"after": generation - 1, "limit": 1});
        let reply = match follow(|| self.get(&self.client, Duration::ZERO, &fields), None).await {
            Err(Error::NotFound(_)) => return Ok(None),
            reply => reply?,
        };
        if integer(&reply["generation"]) != generation {
            return Ok(None);
        }
        let event = &reply["events"][0];
        let question = Some(self.event_from(event)?.value);
        let mut state = self.state.lock().unwrap();
        (state.last_event, state.question) = (generation, event["event"].clone());
        state.knows_own_question = true;
        drop(state);
        Ok(Some(Self { question, ..self }))
    }

    /// The task with the question of a subtask, or None if only the parent of that subtask can answer it.
    pub(crate) fn with_question_of_subtask(self, fields: &Value) -> Result<Option<Self>, Error> {
        let question = self.question_from(fields)?;
        Ok(question.map(|question| Self {
            question: Some(question.value),
            question_id: Some(question.id),
            ..self
        }))
    }

    /// The program has got this question from the live output.
    pub(crate) fn on_question(&self, id: &str) {
        let mut state = self.state.lock().unwrap();
        state.knows_own_question = own_generation(id).is_some();
        state.shown_question = Some(id.into());
    }

    /// The id of the task.
    pub fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.seal.is_some()
    }

    /// The first address, and the id that the broker knows.
    pub(crate) fn parts(&self) -> (&str, &str) {
        let (address, task) = self.id.rsplit_once('/').unwrap_or_default();
        (address, task.split('.').next().unwrap_or_default())
    }

    /// Get the state of the task now.
    pub async fn status(&self) -> Result<TaskStatus, Error> {
        let status = self.status_from(&self.explained(&self.client).await?)?;
        if status.waiting_code != "paused" || status.pause.is_some() {
            return Ok(status);
        }
        // Of a private mailbox, only the owner gets the details of a pause.
        let address = self.owner_address(self.address()).await;
        let fields = json!({"limit": 0, "why": true});
        let reply = self.get_at(&self.client, &address, Duration::ZERO, &fields);
        self.status_from(&reply.await?)
    }

    async fn explained(&self, client: &Client) -> Result<Value, Error> {
        self.get(client, Duration::ZERO, &json!({"limit": 0, "why": true}))
            .await
    }

    /// Decodes the status in a reply. For a sealed task, `result` contains the result, or the
    /// reason for a failure.
    fn status_from(&self, reply: &Value) -> Result<TaskStatus, Error> {
        let mut status = TaskStatus::from_reply(self.id.clone(), reply);
        if let Some(seal) = &self.seal {
            let (sealer, sealed) = (&self.client.core.sealer, take(&mut status.result.0));
            status.result_object = false;
            if status.state == "completed" {
                let (value, head) = sealer.open_value(&sealed, "result", seal)?;
                (status.result, status.result_object) = (Json::of_task(value, true), head.object);
                status.has_files = head.files;
            } else if !sealed.is_null() {
                status.reason = text(&sealer.open_value(&sealed, "reason", seal)?.0);
                status.is_raised = true; // the broker cannot redact it
            }
        }
        // A function that waits for this task can end with its error.
        let caller = self.child.as_ref().map(|child| child.scope.clone());
        if let Some(scope) = caller.or_else(Scope::current).filter(|_| status.is_raised) {
            scope.run.link.raised.add(&status.reason);
        }
        if status.result_object || status.has_files {
            name_cluster(&mut status.result.0, cluster_of(&self.id));
        }
        Ok(status)
    }

    pub(crate) fn event_from(&self, item: &Value) -> Result<TaskEvent, Error> {
        let (message, event) = (&item["message"], &item["event"]);
        let value = match &self.seal {
            _ if message.is_object() => {
                let message = WireMessage::from(message)?;
                let is_sealed = self.seal.is_some() || header(&message.headers, SEALED).is_some();
                let is_file = header(&message.headers, OBJECT).is_some();
                if is_sealed || is_file {
                    Decoded::Json(Value::Null)
                } else {
                    message.value()?
                }
            }
            Some(seal) if !event.is_null() => {
                Decoded::Json(self.client.core.sealer.open_value(event, "event", seal)?.0)
            }
            _ => Decoded::Json(event.clone()),
        };
        Ok(TaskEvent {
            generation: integer(&item["generation"]),
            state: text(&item["state"]),
            time: time_ms(&item["time_ms"]),
            is_bytes: matches!(value, Decoded::Bytes(_)),
            value: Json::of_task(value.into_json(), self.seal.is_some()),
            reason: text(&item["reason"]),
        })
    }

    /// Wait until the task has ended, and return its result.
    ///
    /// The error is `TaskFailed` if there is no result, and `Timeout` after [`timeout`](TaskResult::timeout). The task
    /// continues in this case. A file decodes as [`File`], without a download, or as `Vec<u8>`: then the error is
    /// `PAYLOAD_TOO_LARGE` above 256 MiB.
    pub fn result<T: DeserializeOwned + Send + 'static>(&self) -> TaskResult<Reply<T>> {
        let task = self.clone();
        TaskResult::call(move |options| async move {
            let client = task.client.until(end_after(options.timeout));
            let status = task.wait_for_result(options.timeout).await?;
            if typeid::of::<T>() == typeid::of::<File>() && status.file().is_some() {
                return task.value(status.result.0, true).decode();
            }
            let has_files = status.has_files;
            let result = match task.load_result(&client, status).await? {
                Decoded::Json(value) => task.value(value, has_files).decode(),
                bytes => without_content(bytes.decode(), task.seal.is_some()),
            };
            result
                .inspect_err(|failure| task.child.iter().for_each(|child| child.on_misfit(failure)))
        })
    }

    pub(crate) fn value(&self, value: Value, has_files: bool) -> Json {
        Json::of_task(value, self.is_sealed()).with_files(has_files.then(|| self.client.origin()))
    }

    /// Wait as [`result`](Self::result) does, and return the result as a stream: the bytes of a file, text in UTF-8, or else JSON.
    pub fn open_result(&self) -> TaskResult<Reply<Content>> {
        let task = self.clone();
        TaskResult::call(move |options| async move {
            content_of_result(&task.client, task.wait_for_result(options.timeout).await?)
        })
    }

    /// Write what [`open_result`](Self::open_result) returns to a file, which appears only when it is complete.
    pub fn save_result(&self, path: impl Into<PathBuf>) -> TaskResult<Reply<()>> {
        let (task, path) = (self.clone(), path.into());
        TaskResult::call(move |options| async move {
            let client = task.client.until(end_after(options.timeout));
            let status = task.wait_for_result(options.timeout).await?;
            content_of_result(&client, status)?.save(path).await
        })
    }

    /// The result of a completed task.
    pub(crate) async fn load_result(
        &self,
        client: &Client,
        status: TaskStatus,
    ) -> Result<Decoded, Error> {
        let is_file = status.file().is_some();
        if !status.result_object && !is_file {
            return Ok(Decoded::Json(status.result.0));
        }
        let _work = self.child.as_deref().map(Child::work);
        let reference = Reference::from_value(&status.result.0)?;
        let content = Box::pin(
            Content::stored(client, reference.clone()).load("`open_result` or `save_result`"),
        )
        .await?;
        let mut value = match reference.kind.as_str() {
            _ if is_file => return Ok(Decoded::Bytes(content)),
            TEXT => String::from_utf8(content).ok().map(Value::from),
            _ => long_numbers::parse(&content).ok(),
        };
        if let Some(result) = value.as_mut().filter(|_| status.has_files) {
            name_cluster(result, cluster_of(&self.id));
        }
        value
            .map(Decoded::Json)
            .ok_or_else(|| corrupted("the result does not have the type of its reference"))
    }

    pub(crate) async fn wait_for_result(
        &self,
        timeout: Option<Duration>,
    ) -> Result<TaskStatus, Error> {
        match &self.child {
            Some(child) => Box::pin(child.wait_for_result(self, timeout)).await,
            None => self.follow_to_result(timeout).await,
        }
    }

    pub(crate) async fn has_ended(&self) -> Result<bool, Error> {
        follow(|| self.current(), None)
            .await
            .map(|reply| has_ended(&text(&reply["state"])))
    }

    /// Wait with requests to the broker.
    pub(crate) async fn follow_to_result(
        &self,
        timeout: Option<Duration>,
    ) -> Result<TaskStatus, Error> {
        self.follow_to_end(timeout).await?.completed()
    }

    /// Waits until the task has ended. A task without a result is no error.
    pub(crate) async fn follow_to_end(
        &self,
        timeout: Option<Duration>,
    ) -> Result<TaskStatus, Error> {
        let (end, mut is_question_logged) = (end_after(timeout), false);
        let client = self.client.until(end);
        loop {
            let wait = TASK_WAIT.min(time_until(end));
            let fields =
                json!({"limit": 0, "after": GENERATION_MAX, "max_wait_ms": milliseconds(wait)});
            let status = match self.get(&client, wait, &fields).await {
                Err(failure) if is_followed_on(&failure, end) => continue,
                reply => self.status_from(&reply?)?,
            };
            if status.has_ended {
                return Ok(status);
            }
            if wait < TASK_WAIT {
                let why = self.why().await.unwrap_or(format!(" {}", status.reason));
                let text = format!(
                    "no result before the deadline: the task is {}{why}",
                    status.state
                );
                return Err(Error::new("TIMEOUT", text.trim_end()));
            }
            if status.state == "input-required" && !is_question_logged {
                let address = public_address(self.parts().0);
                warn!(
                    "a task of {address} waits for an answer: use `events` and `answer`, or `mq9 task answer`"
                );
                is_question_logged = true;
            }
        }
    }

    /// Why the task waits, as the end of an error text.
    async fn why(&self) -> Option<String> {
        let reply = self
            .explained(&self.client.with_timeout(WHY_TIMEOUT))
            .await
            .ok()?;
        optional_text(&reply["waiting"]["text"]).map(|why| format!("; {why}"))
    }

    /// Read what has happened to the task, and then new events until it has ended. To continue later, pass the
    /// `generation` of the last event as `after`.
    pub fn events(&self, after: i64) -> Items<TaskEvent> {
        self.read_events(after, true)
    }

    /// Read only what has happened to the task until now.
    pub fn past_events(&self, after: i64) -> Items<TaskEvent> {
        self.read_events(after, false)
    }

    fn read_events(&self, after: i64, follows: bool) -> Items<TaskEvent> {
        let events = Events {
            task: self.clone(),
            address: self.parts().0.into(),
            after,
            follows,
            page: Vec::new(),
            has_ended: false,
        };
        Items::of(events)
    }

    /// Answer the question that `events` or `stream_with` has shown last, or else the open one. Use
    /// [`answer_question`](Self::answer_question) if several subtasks ask, and for an approval that this handle has not
    /// shown, unless it is the first question of the task.
    ///
    /// Returns false if the task does not wait for this answer any more, for example because somebody else has answered.
    pub async fn answer(&self, payload: impl Into<Payload>) -> Result<bool, Error> {
        self.answer_latest(&payload.into(), None).await
    }

    /// Like [`answer`](Self::answer), with options: `task.answer_with("yes").on_behalf_of("Bob").await?`.
    pub fn answer_with(&self, payload: impl Into<Payload>) -> Answer<Reply<bool>> {
        let (task, payload) = (self.clone(), payload.into());
        Answer::call(move |options| async move {
            let person = options
                .on_behalf_of
                .as_deref()
                .filter(|name| !name.is_empty());
            if person.is_some_and(|name| name.contains(char::is_control)) {
                return Err(Error::invalid_request(
                    "`on_behalf_of` cannot contain control characters",
                ));
            }
            match &options.question {
                Some(id) => task.answer_by_id(id, &payload, person).await,
                None => task.answer_latest(&payload, person).await,
            }
        })
    }

    /// `person` is the one for whom this program answers.
    async fn answer_latest(&self, payload: &Payload, person: Option<&str>) -> Result<bool, Error> {
        if let Some(id) = &self.question_id {
            return self.answer_by_id(id, payload, person).await;
        }
        let (last_event, question, knows_own_question, shown) = {
            let state = self.state.lock().unwrap();
            (
                state.last_event,
                state.question.clone(),
                state.knows_own_question,
                state.shown_question.clone(),
            )
        };
        let reply = self.current().await?;
        if reply["state"] == "working" && reply.get("question_id").is_none() && !knows_own_question
        {
            let Some(id) = self.only_question_of_subtask().await? else {
                return Ok(false);
            };
            if shown.is_none() {
                return self.answer_subtask(&id, false, payload, person).await;
            }
        }
        if let Some(id) = shown {
            return self.answer_by_id(&id, payload, person).await;
        }
        self.answer_own(
            &reply,
            payload,
            (last_event != 0).then_some(last_event),
            (last_event != 0).then_some(question),
            person,
        )
        .await
    }

    async fn only_question_of_subtask(&self) -> Result<Option<String>, Error> {
        let nodes = self.tree().await?;
        let mut ids = Vec::from_iter(
            nodes
                .into_iter()
                .skip(1)
                .filter_map(|node| Some(node.question?.id)),
        );
        if ids.len() > 1 {
            let advice = "use `answer_question` with an id from `stream_with` or `tree`";
            return Err(Error::invalid_request(format_args!(
                "{} subtasks ask: {advice}",
                ids.len()
            )));
        }
        Ok(ids.pop())
    }

    /// Like [`answer`](Self::answer), for the [`Question`](crate::Question) with this id. That of a subtask needs no more grants.
    pub async fn answer_question(
        &self,
        id: &str,
        payload: impl Into<Payload>,
    ) -> Result<bool, Error> {
        self.answer_by_id(id, &payload.into(), None).await
    }

    async fn answer_by_id(
        &self,
        id: &str,
        payload: &Payload,
        person: Option<&str>,
    ) -> Result<bool, Error> {
        if let Some(generation) = own_generation(id) {
            return self
                .answer_own(
                    &self.current().await?,
                    payload,
                    Some(generation),
                    None,
                    person,
                )
                .await;
        }
        self.answer_subtask(id, true, payload, person).await
    }

    /// The id is sent only if the program has read the question, because it tells the broker so.
    async fn answer_subtask(
        &self,
        id: &str,
        is_seen: bool,
        payload: &Payload,
        person: Option<&str>,
    ) -> Result<bool, Error> {
        match Decoded::new(
            payload.bytes()?,
            &[(TYPE.into(), payload.kind.into())].into(),
        ) {
            Decoded::Bytes(_) => Err(Error::invalid_request(
                "the answer for a subtask is text or JSON, not bytes",
            )),
            Decoded::Json(answer) => {
                let Some(answer) = self.answer_for_subtask(id, answer).await? else {
                    return Ok(false);
                };
                let id = is_seen.then_some(id);
                let fields = json!({"id": id, "answer": answer, "on_behalf_of": person});
                is_accepted(self.change("TASK.ANSWER", &fields, None).await)
            }
        }
    }

    async fn answer_own(
        &self,
        current: &Value,
        payload: &Payload,
        generation: Option<i64>,
        question: Option<Value>,
        person: Option<&str>,
    ) -> Result<bool, Error> {
        let mut status = TaskStatus::from_reply(String::new(), current);
        let address = self.address();
        if let Some(first_asked) = current["question_id"]
            .as_i64()
            .filter(|id| generation.is_none_or(|seen| seen >= *id))
        {
            status.generation = first_asked; // the question stays open while other branches run
        } else if !is_asking(&status.state)
            || generation.is_some_and(|generation| generation != status.generation)
        {
            return Ok(false);
        }
        let latest = json!({"after": status.generation - 1, "limit": 1});
        let question = match question {
            Some(question) => question,
            None => {
                self.get(&self.client, Duration::ZERO, &latest).await?["events"][0]["event"].clone()
            }
        };
        let is_unseen = generation.is_none();
        let (seal, generation) = (self.answer_seal(&question)?, status.generation.to_string());
        let mut headers = vec![
            ("mq9-task", self.parts().1),
            ("mq9-if-generation", &generation),
        ];
        headers.extend(is_unseen.then_some((UNSEEN_HEADER, "true")));
        headers.extend(person.map(|person| (ON_BEHALF_OF_HEADER, person)));
        is_accepted(
            self.client
                .post(&address, payload, SendOptions::default(), &headers, seal)
                .await,
        )
    }

    /// A sealed answer names its question, so the broker cannot use it for another one.
    fn answer_seal(&self, question: &Value) -> Result<Option<MessageSeal>, Error> {
        let Some(seal) = &self.seal else {
            let reason =
                "the task is sealed: an answer needs the complete id that `submit` has returned";
            return if is_sealed_value(question) {
                Err(Error::no_key(reason))
            } else {
                Ok(None)
            };
        };
        let (_, asked) = self
            .client
            .core
            .sealer
            .open_value(question, "event", seal)?;
        Ok(Some(MessageSeal {
            recipient: seal.agent.clone(),
            head: Head::new("answer", &seal.address, &new_id(), &asked.id),
        }))
    }

    /// Cancel the task. Its worker stops within a second. The error is `TaskEnded` if the task has ended otherwise.
    pub async fn cancel(&self, reason: &str) -> Result<(), Error> {
        let address = self.current_address().await?;
        let fields = json!({"reason": optional_text(&short_reason(reason).into())});
        self.client
            .call("TASK.CANCEL", &[&address, self.parts().1], fields)
            .await
            .map(drop)
    }

    /// Run a failed, rejected or canceled task again, under its id. The error is `TaskChanged` if it is open, and `TaskEnded` if it
    /// is completed. The task keeps its steps.
    pub async fn retry(&self) -> Result<(), Error> {
        self.retry_with(json!({})).await
    }

    pub(crate) async fn retry_with(&self, fields: Value) -> Result<(), Error> {
        self.change("TASK.RETRY", &fields, None).await?;
        self.forget_last_event();
        Ok(())
    }

    /// Forgets the last event, so that after a retry, `answer` is for the next question.
    pub(crate) fn forget_last_event(&self) {
        let mut state = self.state.lock().unwrap();
        (state.last_event, state.shown_question) = (0, None);
    }

    /// Delete a task that has ended, with its subtasks, steps, files, dead letters and copies in its session.
    pub async fn delete(&self) -> Result<(), Error> {
        let address = self.owner_address(self.current_address().await?).await;
        self.change_at(&address, "TASK.DELETE", &json!({}), None)
            .await
            .map(drop)
    }

    /// The address for a command of the owner. Its token is from the program or the agent key.
    pub(crate) async fn owner_address(&self, current: String) -> String {
        let address = if public_address(&self.given_address) == current {
            self.given_address.clone()
        } else {
            current
        };
        self.client.try_key(&address).await;
        address
    }

    /// A text with which a web page can read this task on the HTTP port, and with `may_answer` also answer its questions. Unlike
    /// the id, it permits nothing else, and it expires after `ttl`.
    pub async fn token(&self, ttl: Duration, may_answer: bool) -> Result<String, Error> {
        if self.is_sealed() {
            return Err(Error::invalid_request(
                "a sealed task has no token, because a page could not decrypt it",
            ));
        }
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let reply = self
            .change(
                "TASK.TOKEN",
                &json!({"ttl_ms": ttl_ms, "may_answer": may_answer}),
                None,
            )
            .await?;
        Ok(reply["token"].as_str().unwrap_or_default().into())
    }

    /// Send a command that must take effect only once.
    pub(crate) async fn change(
        &self,
        command: &str,
        fields: &Value,
        msg_id: Option<String>,
    ) -> Result<Value, Error> {
        self.change_at(&self.current_address().await?, command, fields, msg_id)
            .await
    }

    pub(crate) async fn change_at(
        &self,
        address: &str,
        command: &str,
        fields: &Value,
        msg_id: Option<String>,
    ) -> Result<Value, Error> {
        let subject = self.client.target(command, address, &[self.parts().1])?;
        let headers = [(
            "mq9-msg-id".into(),
            msg_id.unwrap_or_else(|| self.client.core.ids.next()),
        )]
        .into();
        self.client
            .send_command(
                Request {
                    headers,
                    ..Request::new(subject)
                },
                fields,
            )
            .await
    }

    pub(crate) fn address(&self) -> String {
        self.client
            .known_address(&self.state.lock().unwrap().address)
    }

    /// Another agent has the task.
    pub(crate) fn on_moved(&self, address: &str) {
        self.state.lock().unwrap().address = address.into();
    }

    pub(crate) async fn current_address(&self) -> Result<String, Error> {
        // With `why`, a result does not count as delivered.
        self.explained(&self.client).await.map(|_| self.address())
    }

    /// Change when a delayed task is due: `task.move_due().delay(hour).await?`. Returns the new time. The error is `TaskChanged`
    /// if the task is not delayed any more, and `TaskEnded` if it has ended.
    pub fn move_due(&self) -> Move<Reply<SystemTime>> {
        let task = self.clone();
        Move::call(move |options| async move {
            let address = task.state.lock().unwrap().address.clone();
            task.client
                .move_due("TASK.MOVE", &[&address, task.parts().1], options)
                .await
        })
    }

    /// The state of the task now, as the broker has it.
    async fn current(&self) -> Result<Value, Error> {
        self.get(&self.client, Duration::ZERO, &json!({"limit": 0}))
            .await
    }

    /// Send a TASK.GET to the current address of the task.
    pub(crate) async fn get(
        &self,
        client: &Client,
        wait: Duration,
        fields: &Value,
    ) -> Result<Value, Error> {
        loop {
            let address = self.state.lock().unwrap().address.clone();
            let reply = self.get_at(client, &address, wait, fields).await?;
            let Some(moved_to) = optional_text(&reply["moved_to"]) else {
                return Ok(reply);
            };
            self.state.lock().unwrap().address = moved_to;
        }
    }

    async fn get_at(
        &self,
        client: &Client,
        address: &str,
        wait: Duration,
        fields: &Value,
    ) -> Result<Value, Error> {
        // With the owner token, the reply has the text of an error.
        let is_given = public_address(&self.given_address) == address;
        let address = if is_given {
            &self.given_address
        } else {
            address
        };
        client
            .read("TASK.GET", address, self.parts().1, wait, fields)
            .await
    }
}

/// The result of a completed task as a stream.
fn content_of_result(client: &Client, status: TaskStatus) -> Result<Content, Error> {
    let is_stored = status.result_object || status.file().is_some();
    let is_long_number = long_numbers::digits_of(&status.result.0).is_some();
    Ok(match status.result.0 {
        value if is_stored => Content::stored(client, Reference::from_value(&value)?),
        Value::String(text) if !is_long_number => Content::inline(text.into()),
        value => Content::inline(long_numbers::json_text(&value).into()),
    })
}

fn is_accepted(reply: Result<Value, Error>) -> Result<bool, Error> {
    match reply {
        Err(Error::TaskChanged(_) | Error::TaskEnded(_)) => Ok(false),
        result => result.map(|_| true),
    }
}

/// Repeat a request until the deadline while no broker is available, for example because it restarts.
pub(crate) async fn follow<F: Future<Output = Result<Value, Error>>>(
    get: impl Fn() -> F,
    end: Option<Instant>,
) -> Result<Value, Error> {
    loop {
        match get().await {
            Err(failure) if is_followed_on(&failure, end) => {}
            result => return result,
        }
    }
}

/// Whether a request with this error is repeated, which the log then says.
fn is_followed_on(failure: &Error, end: Option<Instant>) -> bool {
    let is_repeated = failure.is_unavailable() && !time_until(end).is_zero();
    if is_repeated {
        warn!("cannot follow a task: {failure}; retrying");
    }
    is_repeated
}

/// A position in the events of a task.
struct Events {
    task: Task,
    address: String,
    after: i64,
    follows: bool,    // waits for new events
    page: Vec<Value>, // in reverse order
    has_ended: bool,
}

impl Cursor for Events {
    type Item = TaskEvent;

    async fn next(&mut self) -> Result<Option<TaskEvent>, Error> {
        while self.page.is_empty() && !self.has_ended {
            self.read().await?;
        }
        let Some(item) = self.page.pop() else {
            return Ok(None);
        };
        let event = self.task.event_from(&item);
        let mut state = self.task.state.lock().unwrap();
        (state.last_event, state.question) = (integer(&item["generation"]), item["event"].clone());
        if is_asking(&text(&item["state"])) {
            (state.knows_own_question, state.shown_question) = (true, None);
        }
        event.map(Some)
    }
}

impl Events {
    async fn read(&mut self) -> Result<(), Error> {
        let (wait, end) = if self.follows {
            (TASK_WAIT, None)
        } else {
            (Duration::ZERO, Some(Instant::now()))
        };
        let fields =
            json!({"after": self.after, "limit": EVENTS_MAX, "max_wait_ms": milliseconds(wait)});
        let get = || {
            self.task
                .get_at(&self.task.client, &self.address, wait, &fields)
        };
        let reply = follow(get, end).await?;
        let (latest, moved_to) = (
            integer(&reply["generation"]),
            optional_text(&reply["moved_to"]),
        );
        let mut page = Vec::new();
        let mut after = self.after;
        for item in list(&reply["events"]) {
            after = integer(&item["generation"]);
            if after == latest && moved_to.is_some() {
                continue; // the last event before a move is only a reference
            }
            page.push(item.clone());
        }
        page.reverse();
        (self.page, self.after) = (page, after);
        if self.after >= latest {
            if let Some(moved_to) = moved_to {
                self.task.on_moved(&moved_to);
                self.address = moved_to;
            } else {
                self.has_ended =
                    !self.follows || has_ended(reply["state"].as_str().unwrap_or_default());
            }
        }
        Ok(())
    }
}
