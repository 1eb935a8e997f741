//! What a function can do while it processes a message.
//!
//! A sealed task has a sealed first message. Its events, parts and result are sealed for the caller, its snapshot for this agent.

use std::collections::HashSet;
use std::future::pending;
use std::io::Cursor;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;
use tracing::warn;

use crate::commands::Request;
use crate::consumer::Consumer;
use crate::content::Content;
use crate::context::take_context;
use crate::errors::Error;
use crate::file::File;
use crate::live_output::Output;
use crate::message::{Json, Message, Payload};
use crate::objects::{Reader, WithFiles};
use crate::options::{AckOptions, Headers, Reply, SendMessage};
use crate::questions::Rules;
use crate::reference::{BYTES, FILES, OBJECT, Reference, damaged};
use crate::retry::{Backoff, Event};
use crate::sealing::{Head, MessageSeal, Sealer, TaskSeal, is_sealed_value, new_id, without_content};
use crate::task::{GENERATION_MAX, TASK_WAIT};
use crate::time_limits::TimeLimit;
use crate::values::{Decoded, JSON, TEXT};
use crate::wire::{SendItem, VALUES, WireMessage, header, list, message_item, milliseconds, short_reason};

const REFERENCE_BYTES: usize = 1024; // a smaller snapshot gains nothing as an object
const RECORD: &str = "$mq9"; // the key that distinguishes a record from the snapshot of a function
const BASE64_MARK: &str = "base64"; // marks an answer that is bytes in a record
const DEFAULT_MARK: &str = "default"; // marks an answer that the broker has given at the deadline
const ROOM_WAIT: Duration = Duration::from_secs(3600); // for a broker that cannot store a finished result
const WATCH_AFTER: Duration = Duration::from_millis(500); // a cancellation would not stop a shorter run earlier

/// The message that a function processes, and what the function can do meanwhile: save its state, report progress, emit
/// output, ask, and send messages.
///
/// Without a task, `progress`, `emit` and `save` have no effect, and `ask`, `submit` and `call` return an error.
#[derive(Clone)]
pub struct RunningTask {
    /// The id of the task, or "".
    pub id: String,
    /// The first message of the task.
    pub message: Message,
    pub(crate) run: Arc<Run>,
}

impl RunningTask {
    /// What an earlier run has saved.
    pub fn snapshot<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        Json::of_task(self.run.state.lock().unwrap().snapshot.clone(), self.run.head.is_some()).decode()
    }

    /// Store the state of the work, which JSON can represent. After a crash, the next run gets it as `snapshot`.
    pub async fn save<T: Serialize + ?Sized>(&self, snapshot: &T) -> Result<(), Error> {
        let snapshot = Json::named(snapshot, "snapshot")?.0;
        let fields = {
            let mut state = self.run.state.lock().unwrap();
            state.snapshot = snapshot;
            let snapshot = if state.questions.is_empty() { state.snapshot.clone() } else { state.record(&self.message) };
            json!({"snapshot": snapshot, "sends": state.take_sends()})
        };
        self.run.update(fields).await
    }

    /// Tell everyone who watches the task how far it is. The value is anything that JSON can represent.
    pub async fn progress<T: Serialize + ?Sized>(&self, value: &T) -> Result<(), Error> {
        self.run.update(json!({"event": Json::named(value, "progress")?})).await
    }

    /// Add a part to the live output that [`Task::stream`](crate::Task::stream) returns, for example some words of a model.
    ///
    /// This never waits, and any thread can call it. The value is anything that JSON can represent, up to 64 KiB. The broker
    /// does not store parts on its disk, so the result must be complete without them. After the end of the run, this returns an
    /// error; so a thread of the function learns that it must stop.
    pub fn emit<T: Serialize + ?Sized>(&self, value: &T) -> Result<(), Error> {
        let run = &self.run;
        if let Some(Stopped::Canceled(reason)) = run.stopped.get() {
            return Err(reason.clone());
        }
        if let Some(limit) = run.limit.filter(TimeLimit::has_ended) {
            return Err(limit.error()); // the worker cannot stop a function that blocks
        }
        if run.has_ended.load(Ordering::Relaxed) {
            return Err(Error::invalid_request("`emit` was called after the function had ended"));
        }
        let mut part = Json::named(value, "part")?.0;
        if run.task.is_empty() {
            return Ok(());
        }
        if let Some(head) = &run.head {
            let head = Head::new("part", &head.to, &new_id(), &self.message.sealed_id);
            part = run.sealer().seal_value(&run.caller, &head, &part)?;
        }
        run.add_part(part)
    }

    /// Ask the caller.
    ///
    /// The first call does not return: the run ends here, and its future is dropped. When the answer has arrived, the
    /// function starts again, and this call returns the answer. To continue and not repeat its work, the function calls
    /// `save` before it asks.
    pub async fn ask<T: DeserializeOwned>(&self, question: &(impl Serialize + ?Sized)) -> Result<T, Error> {
        self.decode_answer(&self.answer_to(question, &Rules::default()).await?)
    }

    pub(crate) fn decode_answer<T: DeserializeOwned>(&self, answer: &Decoded) -> Result<T, Error> {
        // Another run would get the same answer, so one of the wrong type ends the task.
        without_content(answer.decode(), self.run.head.is_some())
            .map_err(|failure| Error::task_failed(format!("invalid answer: {}", failure.text())))
    }

    pub(crate) async fn answer_to(&self, question: &(impl Serialize + ?Sized), rules: &Rules) -> Result<Decoded, Error> {
        if self.id.is_empty() {
            return Err(Error::task_failed("nobody can answer, because the message was not sent with `submit`"));
        }
        let ask = rules.for_broker(self.run.head.is_some())?;
        let text = Json::named(question, "question")?.0;
        let text: Value = serde_json::from_str(&text.to_string()).unwrap_or(text); // as the next run finds it
        let fields = {
            let mut state = self.run.state.lock().unwrap();
            let is_answered = |each: &&mut Question| {
                each.text == text
                    && !each.is_asked
                    && each.answer.as_ref().is_some_and(|answer| each.is_default || rules.permit(answer))
            };
            if let Some(question) = state.questions.iter_mut().find(is_answered) {
                question.is_asked = true;
                return Ok(question.answer.clone().unwrap_or(Decoded::Json(Value::Null)));
            }
            state.questions.push(Question { text: text.clone(), answer: None, is_default: false, is_asked: true });
            let (record, sends) = (state.record(&self.message), state.take_sends());
            json!({"state": "input-required", "event": text, "ask": ask, "snapshot": record, "sends": sends})
        };
        self.run.flush_output().await;
        self.run.update(fields).await?;
        self.run.stop(Stopped::Suspended);
        pending().await
    }

    /// Send a message together with the result, or with the next `save`. The broker stores both or nothing. So the message
    /// arrives exactly once, even if this program crashes. Also in a sealed task, it is sealed only with its own `seal_for`.
    pub fn send(&self, mail_address: &str, payload: impl Into<Payload>) -> SendMessage<Reply<()>> {
        let (run, address, payload) = (self.run.clone(), mail_address.to_owned(), payload.into());
        SendMessage::call(move |mut options| async move {
            let address = run.consumer.client.look_up(&address).await?; // the error for a name would come only with the result
            run.consumer.client.resolve_option(&mut options.session).await?;
            let seal = MessageSeal::of(&address, &options);
            let item = SendItem::with_options(&address, &payload, options, seal, run.sealer())?;
            run.state.lock().unwrap().sends.push(item);
            Ok(())
        })
    }
}

/// Why a function does not run any more, although it has returned nothing.
pub(crate) enum Stopped {
    /// It has asked a question.
    Suspended,
    Canceled(Error),
}

struct Question {
    text: Value,
    answer: Option<Decoded>,
    is_default: bool,
    is_asked: bool, // in this run
}

struct State {
    questions: Vec<Question>,
    snapshot: Value,
    sends: Vec<SendItem>,
    first_id: String, // the `sealed_id` of the first message
}

impl State {
    /// What `ask` stores as the snapshot of the task, for the next run, also in another language.
    fn record(&self, message: &Message) -> Value {
        let pair = |question: &Question| match &question.answer {
            Some(Decoded::Json(answer)) if question.is_default => json!([question.text, answer, DEFAULT_MARK]),
            Some(Decoded::Json(answer)) => json!([question.text, answer]),
            Some(Decoded::Bytes(answer)) => json!([question.text, BASE64.encode(answer), BASE64_MARK]),
            None => json!([question.text]),
        };
        let questions: Vec<Value> = self.questions.iter().map(pair).collect();
        json!({RECORD: {"message": message_item(message), "questions": questions, "snapshot": self.snapshot}})
    }

    fn take_sends(&mut self) -> Option<Vec<Value>> {
        let sends: Vec<Value> = self.sends.drain(..).map(|item| item.0).collect();
        (!sends.is_empty()).then_some(sends)
    }
}

/// One run of a function.
pub(crate) struct Run {
    pub consumer: Arc<Consumer>,
    pub msg_id: i64,         // of the message that the broker has delivered: the first one, or an answer
    pub fence: String,       // of the same message
    pub task: String,        // without the address; "" without a task
    head: Option<Arc<Head>>, // of the delivered message, if it is sealed
    caller: String,          // its sender
    state: Mutex<State>,
    pub limit: Option<TimeLimit>,
    pub output: Output,
    pub child_keys: Mutex<HashSet<(String, String)>>, // each with its mailbox
    pub is_replaced: OnceLock<bool>,                  // its worker, which then ends with this run
    stopped: OnceLock<Stopped>,
    is_stopped: Event,
    has_ended: AtomicBool, // the function has returned, or was dropped
}

/// The error for a result that cannot be stored.
pub(crate) fn unstorable(failure: &Error) -> Error {
    Error::task_failed(format!("the function has ended, but its result cannot be stored: {}", failure.text()))
}

/// A request for the current message or its task, which needs the fencing token.
pub(crate) enum Update {
    Task {
        name: &'static str,
        fields: Value,
        wait: Duration,
    },
    /// A TASK.UPDATE whose result or snapshot has references, with the headers that name them.
    Stored {
        fields: Value,
        objects: Headers,
    },
    Part(Arc<[u8]>, Headers),
    Message(AckOptions),
}

impl Update {
    pub fn task(name: &'static str, fields: Value) -> Self {
        Self::Task { name, fields, wait: Duration::ZERO }
    }
}

impl Run {
    pub fn new(consumer: Arc<Consumer>, message: &Message) -> Self {
        let state =
            State { questions: Vec::new(), snapshot: Value::Null, sends: Vec::new(), first_id: message.sealed_id.clone() };
        let task = message.task.rsplit('/').next().unwrap_or_default().into();
        let limit = consumer.state().inflight.time_limit(message);
        let (head, caller) = (message.head.clone(), message.sender.clone());
        Self {
            consumer,
            msg_id: message.msg_id,
            fence: message.fence.clone(),
            task,
            head,
            caller,
            state: Mutex::new(state),
            limit,
            output: Output::default(),
            child_keys: Mutex::default(),
            is_replaced: OnceLock::new(),
            stopped: OnceLock::new(),
            is_stopped: Event::new(),
            has_ended: AtomicBool::new(false),
        }
    }

    fn sealer(&self) -> &Sealer {
        &self.consumer.client.core.sealer
    }

    pub fn stop(&self, reason: Stopped) {
        let _ = self.stopped.set(reason); // the first reason stays
        self.is_stopped.set();
    }

    pub async fn stopped(&self) {
        self.is_stopped.wait().await;
    }

    /// The function has returned, or was dropped.
    pub fn on_ended(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    pub fn is_suspended(&self) -> bool {
        matches!(self.stopped.get(), Some(Stopped::Suspended))
    }

    /// Get what an earlier run has saved. The error is NOT_SEALED if the message and the snapshot do not belong together.
    pub async fn load(self: &Arc<Self>, message: &Message) -> Result<RunningTask, Error> {
        let mut task = RunningTask { id: message.task.clone(), message: message.clone(), run: self.clone() };
        let mut stored = Value::Null;
        if !self.task.is_empty() && message.attempt != 1 {
            stored = Box::pin(self.stored_snapshot()).await?; // in a box, because each run moves this future
        }
        let (saved, first_id) = self.open_snapshot(stored)?;
        let record = &saved[RECORD];
        let mut state = self.state.lock().unwrap();
        if !record.is_object() {
            state.snapshot = saved;
            return Ok(task);
        }
        state.snapshot = record["snapshot"].clone();
        for pair in list(&record["questions"]) {
            let bytes = pair[1].as_str().filter(|_| pair[2] == BASE64_MARK).and_then(|text| BASE64.decode(text).ok());
            let answer = bytes.map(Decoded::Bytes).or_else(|| pair.get(1).cloned().map(Decoded::Json));
            state.questions.push(Question {
                text: pair[0].clone(),
                answer,
                is_default: pair[2] == DEFAULT_MARK,
                is_asked: false,
            });
        }
        if let Some(latest) = state.questions.last_mut().filter(|question| question.answer.is_none()) {
            latest.answer = Some(Decoded::new(&message.payload, &message.headers));
            latest.is_default = self.head.is_none() && header(&message.headers, "mq9-default").is_some();
        }
        task.message = WireMessage::from(&record["message"])?.message()?;
        take_context(&mut task.message);
        task.message.read_with(&self.consumer.client);
        (task.message.sender, task.message.sealed_id) = (self.caller.clone(), first_id.clone());
        state.first_id = first_id;
        Ok(task)
    }

    async fn stored_snapshot(&self) -> Result<Value, Error> {
        loop {
            let get = Update::task("TASK.GET", json!({"limit": 0, "objects": true}));
            let mut reply = self.send(get).await?;
            if reply["snapshot_object"] != true {
                return Ok(reply["snapshot"].take());
            }
            match Content::stored(&self.consumer.client, Reference::from_value(&reply["snapshot"])?).load("OBJECT.GET").await {
                Err(failure) if failure.is_unavailable() => {} // the next request waits for the broker
                content => return serde_json::from_slice(&content?).map_err(|_| damaged("the snapshot is not JSON")),
            }
        }
    }

    /// The snapshot, and the id of the first message. That needs its own snapshot or none; an answer needs its question.
    fn open_snapshot(&self, stored: Value) -> Result<(Value, String), Error> {
        let Some(head) = &self.head else {
            if is_sealed_value(&stored) {
                return Err(Error::not_sealed("a message of a sealed task is plain"));
            }
            return Ok((stored, String::new()));
        };
        let is_answer = head.kind == "answer";
        if stored.is_null() && !is_answer {
            return Ok((stored, head.id.clone()));
        }
        let id = if is_answer { String::new() } else { head.id.clone() };
        let seal = TaskSeal { address: head.to.clone(), id, agent: self.sealer().own_key()?.name.clone() };
        let (snapshot, saved) = self.sealer().open_value(&stored, "snapshot", &seal)?;
        let record = &snapshot[RECORD];
        let is_waiting = list(&record["questions"]).last().is_some_and(|question| question.get(1).is_none());
        if saved.caller != self.caller || record.is_object() != is_answer || (is_waiting && head.re != saved.id) {
            return Err(Error::not_sealed("the message and the snapshot do not belong together"));
        }
        Ok((snapshot, saved.re))
    }

    /// Report the result. Returns false if the message still needs an ordinary acknowledgement.
    ///
    /// If the broker can never accept the result, the error is `TaskFailed`, because another run would not help.
    pub async fn complete(&self, result: WithFiles) -> Result<bool, Error> {
        match self.store(result).await {
            Err(failure @ (Error::DeliveryLost(_) | Error::TaskEnded(_) | Error::Canceled(_))) => Err(failure),
            Err(failure) => Err(unstorable(&failure)),
            result => result,
        }
    }

    async fn store(&self, result: WithFiles) -> Result<bool, Error> {
        if !self.task.is_empty() {
            let sends = self.state.lock().unwrap().take_sends();
            return self.store_result(result, sends).await.map(|()| true);
        }
        let sends: Vec<SendItem> = self.state.lock().unwrap().sends.drain(..).collect();
        if sends.is_empty() {
            return Ok(false);
        }
        self.send(Update::Message(AckOptions { sends: Some(sends), ..Default::default() })).await.map(|_| true)
    }

    /// A value goes by reference only if it must, because clients of earlier releases cannot follow a reference.
    async fn store_result(&self, result: WithFiles, sends: Option<Vec<Value>>) -> Result<(), Error> {
        let (is_sealed, mut objects) = (self.head.is_some(), Headers::new());
        let (file, kind) = match result.whole_file() {
            Some(file) => (file.clone(), BYTES),
            None => {
                let value;
                (value, objects) = if result.files.is_empty() {
                    (result.value, objects)
                } else {
                    Box::pin(result.store(is_sealed, |reader| self.upload(reader, "", is_sealed))).await?
                };
                match self.send_result(&value, &sends, objects.clone()).await {
                    Err(failure) if failure.code() == "PAYLOAD_TOO_LARGE" => {}
                    result => return result,
                }
                let (content, kind) = match value {
                    Value::String(text) => (text, TEXT),
                    value => (value.to_string(), JSON),
                };
                (File::from_reader(Cursor::new(content)), kind)
            }
        };
        let reference = self.upload(Reader::open(&file).await?, kind, is_sealed).await?;
        objects.insert(OBJECT.into(), reference.header());
        self.send_result(&reference.to_value(), &sends, objects).await
    }

    async fn send_result(&self, result: &Value, sends: &Option<Vec<Value>>, objects: Headers) -> Result<(), Error> {
        let mut fields = json!({"state": "completed", "result": result, "sends": sends});
        if let Some(head) = &self.head {
            self.seal_values(&mut fields, &head.to, &objects)?;
        }
        self.send(Update::Stored { fields, objects }).await.map(drop)
    }

    async fn upload(&self, reader: Reader, kind: &str, is_sealed: bool) -> Result<Reference, Error> {
        let put = |part, headers| async move { self.send(Update::Part(part, headers)).await.map(drop) };
        let reference = self.consumer.client.upload(self.consumer.mail_address(), reader, is_sealed, put).await?;
        Ok(Reference { kind: kind.into(), ..reference })
    }

    /// Report that another attempt would fail too.
    pub async fn fail(&self, reason: &str, state: &str, traceback: Option<String>) -> Result<(), Error> {
        let state = if ["failed", "rejected", "canceled"].contains(&state) { state } else { "failed" };
        let reported = match self.head {
            Some(_) => self.end(state, "TaskFailed", json!({"result": short_reason(reason)})).await, // only for the caller
            None => self.end(state, reason, json!({"traceback": traceback})).await,
        };
        match reported {
            Err(refusal) if refusal.is_policy_violation() => self.end(state, refusal.text(), json!({})).await,
            result => result,
        }
    }

    async fn end(&self, state: &str, reason: &str, mut fields: Value) -> Result<(), Error> {
        let reason = Some(short_reason(reason).to_owned()).filter(|reason| !reason.is_empty());
        if !self.task.is_empty() {
            (fields["state"], fields["reason"]) = (state.into(), reason.into());
            return self.update(fields).await;
        }
        let options = AckOptions { outcome: Some("dead".into()), reason, ..Default::default() };
        self.send(Update::Message(options)).await.map(drop)
    }

    /// Stop the function when somebody cancels the task, or its deadline passes. This never ends by itself.
    pub async fn watch(&self) {
        sleep(WATCH_AFTER).await;
        let fields = json!({"after": GENERATION_MAX, "limit": 0, "max_wait_ms": milliseconds(TASK_WAIT), "objects": true});
        let get = || Update::Task { name: "TASK.GET", fields: fields.clone(), wait: TASK_WAIT };
        while !self.task.is_empty() && Box::pin(self.send(get())).await.is_ok() {}
        pending().await
    }

    /// The values of one TASK.UPDATE have the same id: so an answer that names its question also names the record.
    fn seal_values(&self, fields: &mut Value, address: &str, objects: &Headers) -> Result<(), Error> {
        let (update_id, first_id) = (new_id(), self.state.lock().unwrap().first_id.clone());
        for name in VALUES {
            let kind = if name == "result" && fields["state"] != "completed" { "reason" } else { name };
            let Some(value) = fields.get_mut(name) else { continue };
            let (mut head, mut recipient) = (Head::new(kind, address, &update_id, &first_id), &self.caller);
            [head.object, head.files] = [OBJECT, FILES].map(|mark| name == "result" && objects.contains_key(mark));
            if name == "snapshot" {
                (head.caller, recipient) = (self.caller.clone(), &self.sealer().own_key()?.name);
            }
            *value = self.sealer().seal_value(recipient, &head, value)?;
        }
        Ok(())
    }

    async fn update(&self, mut fields: Value) -> Result<(), Error> {
        if self.task.is_empty() {
            return Ok(());
        }
        if let Some(head) = &self.head {
            self.seal_values(&mut fields, &head.to, &Headers::new())?;
        }
        let copy = fields.get("snapshot").is_some().then(|| fields.clone());
        match (self.send(Update::task("TASK.UPDATE", fields)).await, copy) {
            (Err(failure), Some(fields)) if failure.code() == "PAYLOAD_TOO_LARGE" => {
                Box::pin(self.update_by_reference(fields, failure)).await
            }
            (result, _) => result.map(drop),
        }
    }

    /// Repeat an update that was too large, with its snapshot as an object.
    async fn update_by_reference(&self, mut fields: Value, too_large: Error) -> Result<(), Error> {
        let snapshot = fields["snapshot"].to_string();
        if snapshot.len() <= REFERENCE_BYTES {
            return Err(too_large);
        }
        let reader = Reader::open(&File::from_reader(Cursor::new(snapshot))).await?;
        let reference = self.upload(reader, JSON, false).await?; // it is sealed already
        fields["snapshot"] = reference.to_value();
        match self.send(Update::Stored { fields, objects: [(OBJECT.into(), reference.header())].into() }).await {
            // An older broker accepts an object only for a result.
            Err(refusal) if refusal.code() == "INVALID_REQUEST" => Err(too_large),
            result => result.map(drop),
        }
    }

    /// Send a request, and repeat it until the broker has replied or the lease has ended. After the end of the function, this
    /// also waits for a broker whose disk or mailbox is full.
    pub async fn send(&self, mut update: Update) -> Result<Value, Error> {
        let (client, start) = (&self.consumer.client, Instant::now());
        let (msg_id, mut pauses) = (client.core.ids.next(), Backoff::new());
        loop {
            let Some(lease) = self.consumer.lease_of(self.msg_id, &self.fence) else {
                let lost = || Error::new("DELIVERY_LOST", "the lease of this message has ended");
                return Err(match self.stopped.get() {
                    Some(Stopped::Canceled(reason)) => reason.clone(),
                    _ => lost(),
                });
            };
            let request = |name: &'static str, fields: &mut Value, wait, objects: Headers| {
                fields["fence"] = lease.fence.clone().into();
                let mut request = Request { wait, ..Request::new(client.target(name, &lease.mail_address, &[&self.task])?) };
                if name == "TASK.UPDATE" {
                    fields["ack_wait_ms"] = milliseconds(lease.length).into();
                    request.headers.insert("mq9-msg-id".into(), msg_id.clone());
                    request.headers.extend(objects);
                }
                Ok::<_, Error>(request)
            };
            let result = match &mut update {
                Update::Task { name, fields, wait } => {
                    client.send_command(request(name, fields, *wait, Headers::new())?, fields).await
                }
                Update::Stored { fields, objects } => {
                    client.send_command(request("TASK.UPDATE", fields, Duration::ZERO, objects.clone())?, fields).await
                }
                Update::Part(part, headers) => {
                    client.put_part(&lease.mail_address, part, headers.clone()).await.map(|()| Value::Null)
                }
                Update::Message(options) => {
                    let options = AckOptions { fence: Some(lease.fence.clone()), ..options.clone() };
                    let ids = vec![self.msg_id];
                    client.acknowledge(&lease.mail_address, &lease.group_name, ids, options).await.map(|()| Value::Null)
                }
            };
            match result {
                Err(failure) if failure.is_unavailable() => pauses.pause().await,
                Err(Error::Capacity(reason)) if self.has_ended.load(Ordering::Relaxed) && start.elapsed() < ROOM_WAIT => {
                    warn!("cannot store the result for message {}: {reason}; retrying", self.msg_id);
                    pauses.pause().await;
                }
                Err(failure @ (Error::DeliveryLost(_) | Error::TaskEnded(_))) => {
                    self.stop(Stopped::Canceled(failure.clone()));
                    return Err(failure);
                }
                result => return result,
            }
        }
    }
}
