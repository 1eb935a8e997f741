//! The requests of one run about its task: each has the fencing token, and its values are sealed if the task is.
//!
//! While the broker is not available, all methods wait and retry. They give up only when the lease of the message has ended.

use std::future::pending;
use std::io::Cursor;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;
use tracing::warn;

use crate::client::Client;
use crate::commands::Request;
use crate::consumer::Consumer;
use crate::content::Content;
use crate::errors::Error;
use crate::file::File;
use crate::leases::Lease;
use crate::live_output::Output;
use crate::long_numbers;
use crate::message::Message;
use crate::objects::{Reader, WithFiles};
use crate::options::{AckOptions, Headers};
use crate::raised_texts::RaisedTexts;
use crate::reference::{BYTES, FILES, OBJECT, Reference, corrupted};
use crate::retry::{Backoff, Event};
use crate::run_output::Kept;
use crate::sealing::{Head, Sealer, new_id};
use crate::sends::{Outgoing, send_items};
use crate::spans::{Context, Span};
use crate::task::{GENERATION_MAX, TASK_WAIT};
use crate::time_limits::TimeLimit;
use crate::values::{JSON, TEXT};
use crate::wire::{VALUES, list, milliseconds, short_reason};

const REFERENCE_BYTES: usize = 1024; // a smaller snapshot gains nothing as an object
const SPACE_WAIT: Duration = Duration::from_secs(3600); // for a broker that cannot store finished work
const WATCH_AFTER: Duration = Duration::from_millis(500); // a cancellation would not stop a shorter run earlier
const FINAL_CODES: [&str; 4] = [
    "INVALID_REQUEST",
    "INVALID_HEADER",
    "INVALID_ADDRESS",
    "PAYLOAD_TOO_LARGE",
];

/// Why a function does not run any more, although it has returned nothing.
pub(crate) enum Stopped {
    /// The task waits in the broker.
    Suspended,
    Canceled(Error),
}

/// Connects one run of a function with the broker.
pub(crate) struct Link {
    pub consumer: Arc<Consumer>,
    pub current: Message, // as the broker has delivered it: the first one, or an answer
    first: OnceLock<Box<Message>>, // if it differs
    pub task: String,     // without the address; "" without a task
    pub limit: Option<TimeLimit>,
    pub is_for_check: bool, // it has no lease, and only reads
    pub output: Output,
    pub kept_parts: Mutex<Kept>,
    pub raised: RaisedTexts,
    /// Why the run stops, if the worker lacks a key.
    pub missing_key: OnceLock<String>,
    /// An error would undo or repeat work, so the task also waits for a recipient's key.
    pub needs_recipients: AtomicBool,
    /// After a sealed answer, the head of its snapshot, which has the task's caller and root.
    pub answered: OnceLock<Head>,
    pub is_replaced: OnceLock<bool>, // its worker, which then ends with this run
    trace: OnceLock<Context>,        // of the span of the run
    final_errors: Mutex<Vec<String>>, // the next attempt would get them too
    stopped: OnceLock<Stopped>,
    is_stopped: Event,
    is_delivery_paused: AtomicBool,
    has_ended: AtomicBool, // the function has returned, or was dropped
}

/// The error for a result that cannot be stored.
pub(crate) fn unstorable(failure: &Error) -> Error {
    Error::task_failed(format!(
        "the function has ended, but its result cannot be stored: {}",
        failure.text()
    ))
}

/// A request for the current message or its task.
pub(crate) enum Update {
    Task {
        name: &'static str,
        fields: Value,
        wait: Duration,
    },
    /// A command about a task of the same mailbox, which needs no fencing token.
    Read {
        name: &'static str,
        task: String,
        fields: Value,
        wait: Duration,
    },
    /// A TASK.UPDATE whose values can have references, with the headers that name them.
    Stored {
        fields: Value,
        objects: Headers,
    },
    Part(Arc<[u8]>, Headers),
    Message(AckOptions),
}

impl Update {
    pub fn task(name: &'static str, fields: Value) -> Self {
        Self::Task {
            name,
            fields,
            wait: Duration::ZERO,
        }
    }
}

impl Link {
    pub fn new(consumer: Arc<Consumer>, current: Message) -> Self {
        let limit = consumer.state().inflight.time_limit(&current);
        Self {
            consumer,
            task: current.task.rsplit('/').next().unwrap_or_default().into(),
            current,
            first: OnceLock::new(),
            limit,
            is_for_check: false,
            output: Output::default(),
            kept_parts: Mutex::default(),
            raised: RaisedTexts::default(),
            missing_key: OnceLock::new(),
            needs_recipients: AtomicBool::new(false),
            answered: OnceLock::new(),
            is_replaced: OnceLock::new(),
            trace: OnceLock::new(),
            final_errors: Mutex::default(),
            stopped: OnceLock::new(),
            is_stopped: Event::new(),
            is_delivery_paused: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
        }
    }

    pub fn client(&self) -> &Client {
        &self.consumer.client
    }

    pub fn sealer(&self) -> &Sealer {
        &self.client().core.sealer
    }

    /// The head of the delivered message, if it is sealed.
    pub fn head(&self) -> Option<&Head> {
        self.current.head.as_deref()
    }

    /// The agent that has sealed the first message.
    pub fn caller(&self) -> &str {
        self.answered
            .get()
            .map_or(&self.current.sender, |head| &head.caller)
    }

    /// The public address of the mailbox of the task.
    pub fn address(&self) -> &str {
        self.current.task.rsplit_once('/').unwrap_or_default().0
    }

    /// The input of the task.
    pub fn first(&self) -> &Message {
        self.first.get().map_or(&self.current, |first| first)
    }

    pub fn set_first(&self, first: Message) {
        let _ = self.first.set(first.into());
    }

    /// Start the span of the run. The first message must be known.
    pub fn start_span(&self) -> Span {
        let span = Span::process(self);
        let _ = self.trace.set(span.context.clone());
        span
    }

    /// The context of that span.
    pub fn trace(&self) -> Context {
        self.trace.get().cloned().unwrap_or_default()
    }

    // --- The end of the function ------------------------------------------------------------------------------------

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

    /// Whether the latest reply has reported a pause of the mailbox.
    pub fn is_delivery_paused(&self) -> bool {
        self.is_delivery_paused.load(Ordering::Relaxed)
    }

    /// Takes a reply of TASK.UPDATE or TASK.SIGNALS.
    pub fn note_pause(&self, reply: &Value) {
        let is_paused = reply["delivery_paused"] == true;
        self.is_delivery_paused.store(is_paused, Ordering::Relaxed);
    }

    pub fn is_suspended(&self) -> bool {
        matches!(self.stopped.get(), Some(Stopped::Suspended))
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.get().is_some()
    }

    /// Whether the function has neither ended, nor must stop.
    pub fn is_running(&self) -> bool {
        !self.is_stopped() && !self.has_ended.load(Ordering::Relaxed)
    }

    /// An error if the function must not work any more.
    pub fn check_running(&self, call: &str) -> Result<(), Error> {
        if let Some(Stopped::Canceled(reason)) = self.stopped.get() {
            return Err(reason.clone());
        }
        if let Some(limit) = self.limit.filter(TimeLimit::has_ended) {
            return Err(limit.error()); // the worker cannot stop a function that blocks
        }
        if self.has_ended.load(Ordering::Relaxed) {
            return Err(Error::invalid_request(format_args!(
                "`{call}` was called after the function had ended"
            )));
        }
        Ok(())
    }

    /// The result of a call of the running task. This remembers an error that no attempt can repair.
    pub fn own_call<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|failure| {
            let is_tree_full =
                failure.code() == "LIMIT_EXCEEDED" && failure.text().contains("subtasks");
            if FINAL_CODES.contains(&failure.code()) || is_tree_full {
                self.mark_final(failure);
            }
        })
    }

    /// If the function returns this error, the task fails at once.
    pub fn mark_final(&self, failure: &Error) {
        self.final_errors.lock().unwrap().push(failure.to_string());
    }

    /// Whether the error of the function contains such an error. Types like `anyhow::Error` show only its text.
    pub fn is_invalid_call(&self, text: &str) -> bool {
        self.final_errors
            .lock()
            .unwrap()
            .iter()
            .any(|each| text.contains(each))
    }

    /// Report the result. Returns false if the message still needs an ordinary acknowledgement.
    ///
    /// If the broker can never accept the result, the error is `TaskFailed`, because another run would not help.
    pub async fn complete(&self, result: WithFiles, sends: Vec<Outgoing>) -> Result<bool, Error> {
        match self.store(result, sends).await {
            Err(failure @ (Error::DeliveryLost(_) | Error::TaskEnded(_) | Error::Canceled(_))) => {
                Err(failure)
            }
            Err(failure) => Err(self.raised.noted(unstorable(&failure))),
            result => result,
        }
    }

    async fn store(&self, result: WithFiles, sends: Vec<Outgoing>) -> Result<bool, Error> {
        if !self.task.is_empty() {
            return self
                .store_result(result, send_items(&sends))
                .await
                .map(|()| true);
        }
        if sends.is_empty() {
            return Ok(false);
        }
        let sends = Some(sends.into_iter().map(|send| send.item).collect());
        self.send(Update::Message(AckOptions {
            sends,
            ..Default::default()
        }))
        .await
        .map(|_| true)
    }

    /// A value goes by reference only if it must, because clients of earlier releases cannot follow a reference.
    async fn store_result(
        &self,
        result: WithFiles,
        sends: Option<Vec<Value>>,
    ) -> Result<(), Error> {
        let (is_sealed, mut objects) = (self.head().is_some(), Headers::new());
        let (file, kind) = match result.whole_file() {
            Some(file) => (file.clone(), BYTES),
            None => {
                let value;
                (value, objects) = if result.files.is_empty() {
                    (result.value, objects)
                } else {
                    let upload = |reader| self.upload(reader, "", is_sealed);
                    Box::pin(result.store("", is_sealed, upload)).await?
                };
                match self.send_result(&value, &sends, objects.clone()).await {
                    Err(failure) if failure.code() == "PAYLOAD_TOO_LARGE" => {}
                    result => return result,
                }
                let (content, kind) = match value {
                    Value::String(text) => (text, TEXT),
                    value => (long_numbers::json_text(&value), JSON),
                };
                (File::from_reader(Cursor::new(content)), kind)
            }
        };
        let reference = self
            .upload(Reader::open(&file).await?, kind, is_sealed)
            .await?;
        objects.insert(OBJECT.into(), reference.header());
        self.send_result(&reference.to_value(), &sends, objects)
            .await
    }

    async fn send_result(
        &self,
        result: &Value,
        sends: &Option<Vec<Value>>,
        objects: Headers,
    ) -> Result<(), Error> {
        let mut fields = json!({"state": "completed", "result": result, "sends": sends});
        if let Some(head) = self.head() {
            self.seal_values(&mut fields, &head.to, &objects, &new_id())?;
        }
        self.send(Update::Stored { fields, objects })
            .await
            .map(drop)
    }

    async fn upload(
        &self,
        reader: Reader,
        kind: &str,
        is_sealed: bool,
    ) -> Result<Reference, Error> {
        let put =
            |part, headers| async move { self.send(Update::Part(part, headers)).await.map(drop) };
        let reference = self
            .consumer
            .client
            .upload(self.consumer.mail_address(), reader, is_sealed, put)
            .await?;
        Ok(Reference {
            kind: kind.into(),
            ..reference
        })
    }

    /// Report that another attempt would fail too.
    pub async fn fail(
        &self,
        reason: &str,
        state: &str,
        traceback: Option<String>,
    ) -> Result<(), Error> {
        let state = if ["failed", "rejected", "canceled"].contains(&state) {
            state
        } else {
            "failed"
        };
        let raised = self.raised.are_in(reason);
        let reported = match self.head() {
            Some(_) => {
                self.end(
                    state,
                    "TaskFailed",
                    json!({"result": short_reason(reason), "raised": raised}),
                )
                .await
            } // only for the caller
            None => {
                self.end(
                    state,
                    reason,
                    json!({"traceback": traceback, "raised": raised}),
                )
                .await
            }
        };
        match reported {
            Err(refusal) if refusal.is_policy_violation() => {
                self.end(state, refusal.text(), json!({"raised": false}))
                    .await
            }
            result => result,
        }
    }

    async fn end(&self, state: &str, reason: &str, mut fields: Value) -> Result<(), Error> {
        let reason = Some(short_reason(reason).to_owned()).filter(|reason| !reason.is_empty());
        if !self.task.is_empty() {
            (fields["state"], fields["reason"]) = (state.into(), reason.into());
            return self.update(fields).await;
        }
        let options = AckOptions {
            outcome: Some("dead".into()),
            reason,
            ..Default::default()
        };
        self.send(Update::Message(options)).await.map(drop)
    }

    /// Stop the function when somebody cancels the task, or its deadline passes. This never ends by itself.
    pub async fn watch(&self) {
        sleep(WATCH_AFTER).await;
        let fields = json!({"after": GENERATION_MAX, "limit": 0, "max_wait_ms": milliseconds(TASK_WAIT), "objects": true});
        let get = || Update::Task {
            name: "TASK.GET",
            fields: fields.clone(),
            wait: TASK_WAIT,
        };
        while !self.task.is_empty() && Box::pin(self.send(get())).await.is_ok() {}
        pending().await
    }

    // --- Requests ---------------------------------------------------------------------------------------------------

    /// The values of one TASK.UPDATE have the same id: so an answer that names its question also names the record.
    fn seal_values(
        &self,
        fields: &mut Value,
        address: &str,
        objects: &Headers,
        update_id: &str,
    ) -> Result<(), Error> {
        self.add_question_for_root(fields, address, update_id)?;
        let first_id = &self.first().sealed_id;
        for name in VALUES {
            let kind = if name == "result" && fields["state"] != "completed" {
                "reason"
            } else {
                name
            };
            let Some(value) = fields.get_mut(name) else {
                continue;
            };
            let (mut head, mut recipient) =
                (Head::new(kind, address, update_id, first_id), self.caller());
            [head.object, head.files] =
                [OBJECT, FILES].map(|mark| name == "result" && objects.contains_key(mark));
            if name == "snapshot" {
                head.root = self.root().into();
                (head.caller, recipient) = (self.caller().into(), &self.sealer().own_key()?.name);
            }
            *value = self.sealer().seal_value(recipient, &head, value)?;
        }
        Ok(())
    }

    /// Send a TASK.UPDATE.
    pub async fn update(&self, fields: Value) -> Result<(), Error> {
        self.update_with_id(fields, None).await
    }

    /// Sends an update. In a sealed task, its values get this envelope id, or else a new one.
    pub async fn update_with_id(
        &self,
        mut fields: Value,
        sealed_id: Option<&str>,
    ) -> Result<(), Error> {
        if self.task.is_empty() {
            return Ok(());
        }
        if let Some(head) = self.head() {
            let id = sealed_id.map_or_else(new_id, String::from);
            self.seal_values(&mut fields, &head.to, &Headers::new(), &id)?;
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
        let snapshot = long_numbers::json_text(&fields["snapshot"]);
        if snapshot.len() <= REFERENCE_BYTES {
            return Err(too_large);
        }
        let reference = self.upload_json(snapshot).await?;
        fields["snapshot"] = reference.to_value();
        let objects = [(OBJECT.into(), reference.header())].into();
        self.send(Update::Stored { fields, objects })
            .await
            .map(drop)
    }

    /// Store a snapshot or the value of a step. In a sealed task, it is sealed already.
    pub async fn upload_json(&self, json: String) -> Result<Reference, Error> {
        self.upload(
            Reader::open(&File::from_reader(Cursor::new(json))).await?,
            JSON,
            false,
        )
        .await
    }

    /// The inverse, for the reference in a reply.
    pub async fn download_json(&self, reference: &Value) -> Result<Value, Error> {
        let (reference, mut pauses) = (Reference::from_value(reference)?, Backoff::new());
        loop {
            match Content::stored(self.client(), reference.clone())
                .load("OBJECT.GET")
                .await
            {
                Err(failure) if failure.is_unavailable() && self.lease().is_some() => {
                    pauses.pause().await
                }
                content => {
                    return long_numbers::parse(&content?)
                        .map_err(|_| corrupted("a stored value is not JSON"));
                }
            }
        }
    }

    /// Send a command that needs no fencing token, about a task of this mailbox.
    pub async fn read(
        &self,
        name: &'static str,
        task: &str,
        fields: Value,
        wait: Duration,
    ) -> Result<Value, Error> {
        if self.is_for_check {
            return self
                .client()
                .read(name, self.consumer.mail_address(), task, wait, &fields)
                .await;
        }
        self.send(Update::Read {
            name,
            task: task.into(),
            fields,
            wait,
        })
        .await
    }

    /// `backlog`: other tasks wait for a worker. `blocked`: the subtasks of this task will not end soon.
    pub async fn read_queue(&self) -> Result<Value, Error> {
        self.read(
            "TASK.GET",
            &self.task,
            json!({"limit": 0, "queue": true}),
            Duration::ZERO,
        )
        .await
    }

    /// The nodes of the task and of all its descendants.
    pub async fn tree(&self) -> Result<Vec<Value>, Error> {
        let (mut nodes, mut after) = (Vec::new(), Value::Null);
        loop {
            let fields = json!({"after": after});
            let mut page = self
                .read("TASK.TREE", &self.task, fields, Duration::ZERO)
                .await?;
            nodes.extend_from_slice(list(&page["tasks"]));
            after = page["next"].take();
            if after.is_null() {
                return Ok(nodes);
            }
        }
    }

    /// The address of a subtask, which must never change. For a name in another cluster, this
    /// waits while the broker can neither ask that cluster, nor knows its last reply.
    pub async fn address_of_subtask(self: &Arc<Self>, text: &str) -> Result<String, Error> {
        let mut pauses = Backoff::new();
        loop {
            match self.client().confirm_at_peer(text).await {
                Ok(()) => return self.patient_client().look_up(text).await,
                Err(failure) if self.lease().is_none() => return Err(failure),
                Err(_) => sleep(pauses.next(rand::random())).await,
            }
        }
    }

    /// The lease of the message, or `None` if it has ended.
    pub fn lease(&self) -> Option<Arc<Lease>> {
        self.consumer
            .lease_of(self.current.msg_id, &self.current.fence)
    }

    /// Send a request, and repeat it until the broker has replied or the lease has ended. For finished work, which is a step or
    /// the result of the function, this also waits for a broker whose disk or mailbox is full.
    /// It always waits for a rate limit, because failing the task would repeat its work or lose it.
    pub async fn send(&self, mut update: Update) -> Result<Value, Error> {
        let (client, start) = (&self.consumer.client, Instant::now());
        let (msg_id, mut pauses) = (client.core.ids.next(), Backoff::new());
        let has_step =
            matches!(&update, Update::Stored { fields, .. } if fields.get("steps").is_some());
        let is_finished_work = || has_step || self.has_ended.load(Ordering::Relaxed);
        loop {
            let Some(lease) = self.lease() else {
                let lost = || Error::new("DELIVERY_LOST", "the lease of this message has ended");
                return Err(match self.stopped.get() {
                    Some(Stopped::Canceled(reason)) => reason.clone(),
                    _ => lost(),
                });
            };
            let request = |name: &'static str, fields: &mut Value, wait, objects: Headers| {
                fields["fence"] = lease.fence.clone().into();
                let mut request = Request {
                    wait,
                    ..Request::new(client.target(name, &lease.mail_address, &[&self.task])?)
                };
                if name == "TASK.UPDATE" {
                    fields["ack_wait_ms"] = milliseconds(lease.length).into();
                    request.headers.insert("mq9-msg-id".into(), msg_id.clone());
                    request.headers.extend(objects);
                }
                Ok::<_, Error>(request)
            };
            let result = match &mut update {
                Update::Task { name, fields, wait } => client
                    .send_command(request(name, fields, *wait, Headers::new())?, fields)
                    .await
                    .inspect(|reply| {
                        if *name == "TASK.UPDATE" {
                            self.note_pause(reply);
                        }
                    }),
                Update::Read {
                    name,
                    task,
                    fields,
                    wait,
                } => {
                    let subject = client.target(name, &lease.mail_address, &[task])?;
                    client
                        .send_command(
                            Request {
                                wait: *wait,
                                ..Request::new(subject)
                            },
                            fields,
                        )
                        .await
                }
                Update::Stored { fields, objects } => client
                    .send_command(
                        request("TASK.UPDATE", fields, Duration::ZERO, objects.clone())?,
                        fields,
                    )
                    .await
                    .inspect(|reply| self.note_pause(reply)),
                Update::Part(part, headers) => client
                    .put_part(&lease.mail_address, part, headers.clone(), Some(&self.task))
                    .await
                    .map(|()| Value::Null),
                Update::Message(options) => {
                    let options = AckOptions {
                        fence: Some(lease.fence.clone()),
                        ..options.clone()
                    };
                    let ids = vec![self.current.msg_id];
                    client
                        .acknowledge(&lease.mail_address, &lease.group_name, ids, options)
                        .await
                        .map(|()| Value::Null)
                }
            };
            match result {
                Err(failure) if failure.is_unavailable() => pauses.pause().await,
                Err(failure) if failure.is_rate_limited() => {
                    sleep(failure.retry_after().unwrap_or_default()).await;
                }
                Err(Error::Capacity(reason))
                    if is_finished_work() && start.elapsed() < SPACE_WAIT =>
                {
                    warn!(
                        "cannot store the result for message {}: {reason}; retrying",
                        self.current.msg_id
                    );
                    pauses.pause().await;
                }
                Err(
                    failure @ (Error::DeliveryLost(_) | Error::TaskEnded(_) | Error::Canceled(_)),
                ) => {
                    self.stop(Stopped::Canceled(failure.clone()));
                    return Err(failure);
                }
                result => return result,
            }
        }
    }
}
