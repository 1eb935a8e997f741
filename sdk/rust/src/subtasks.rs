//! Submits the children of one run, and waits for them. docs/build/tasks.md is the manual.
//!
//! The broker knows a child by its address and a *key*, so a later run finds it again:
//!
//! | the call has | the key is |
//! | --- | --- |
//! | `name` | the name, and a number that a row reserves for this call before the child starts |
//! | `msg_id` | this text |
//! | neither | a hash of the payload, with a count of equal calls |
//!
//! The description of a capability stands for the address. An error such as NO_AGENT is an outcome, and replays.

use std::collections::{HashMap, HashSet};
use std::mem::{forget, replace};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::arguments::argument_digests;
use crate::calls::Execution;
use crate::dispatcher::Prepare;
use crate::errors::Error;
use crate::file::{File, replace_parts};
use crate::keys::hex_digest;
use crate::message::{Json, Payload, Priority, public_address};
use crate::objects::DRY_RUN;
use crate::options::{Reply, SendMessage, SendOptions};
use crate::reference::Reference;
use crate::reordered_subtasks::{EarlierChild, Wanted};
use crate::replay::calls::{Call, Difference};
use crate::replay::journal::{Began, Record};
use crate::retry::either;
use crate::routing::{NO_AGENT, check_unsealed, is_capability, recipient_name, selection_of};
use crate::rows::{NAME_BYTES_MAX, RESULT, Row, SUBTASK, check_name, input_json};
use crate::run::{Run, State};
use crate::run_output::Source;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sealing::MessageSeal;
use crate::spans::{Context, Span};
use crate::step_store::{Extras, result_value};
use crate::task::{Task, TaskStatus};
use crate::task_link::Update;
use crate::values::{Decoded, TYPE};
use crate::waits::{Wait, Work, run_has_ended};
use crate::wire::{SendItem, short_reason, text, unix_ms};

pub(crate) const DIGEST_DIGITS: usize = 32; // of the hash of a payload
const FIRST_CHECK: Duration = Duration::from_millis(50); // most parents have ended before they would ask the broker
const CHECK_MAX: Duration = Duration::from_secs(1);

impl RunningTask {
    /// Open a task as a child of this one. The end of this task cancels it, so wait for its result.
    ///
    /// In a later run, a call with the same address and payload finds the same child. If the payload differs between runs, or is
    /// sealed, the call needs a [`name`](SendMessage::name). With a name, or after a step, [`Task::result`] waits without a worker.
    pub fn submit(
        &self,
        mail_address: &str,
        payload: impl Into<Payload>,
    ) -> SendMessage<Reply<Task>> {
        let (scope, to, payload) = (self.scope(), mail_address.to_owned(), payload.into());
        SendMessage::call(move |options| async move {
            scope
                .run
                .link
                .own_call(submit(&scope, &to, payload, options).await)
        })
    }

    /// [`submit`](Self::submit) a child, and wait for its result. If it has none, the error is `TaskFailed`.
    pub fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        mail_address: &str,
        payload: impl Into<Payload>,
    ) -> SendMessage<Reply<T>> {
        let (mut submitting, to) = (self.submit(mail_address, payload), mail_address.to_owned());
        SendMessage::call(move |options| async move {
            submitting.options = options;
            submitting
                .await?
                .result()
                .await
                .map_err(|failure| failure_of_child(&to, failure))
        })
    }

    /// Pass on the live output of a subtask, and return its result as [`call`](Self::call) does. Failed attempts are withdrawn.
    pub async fn relay<T: DeserializeOwned + Send + 'static>(
        &self,
        child: &Task,
    ) -> Result<T, Error> {
        let (source, mut parts) = (Source::default(), child.stream_without_result());
        while let Some(part) = parts.next().await.transpose()? {
            if part.kind == "restart" {
                self.link().withdraw(&source);
            } else if part.kind == "part" || !part.text().is_empty() {
                self.emit_from(&part.value, Some(&source))?;
                self.link().output.send_now();
            }
        }
        let result = child
            .result()
            .await
            .inspect_err(|_| self.link().withdraw(&source));
        result.map_err(|failure| failure_of_child(child.parts().0, failure))
    }
}

fn failure_of_child(address: &str, failure: Error) -> Error {
    match failure {
        Error::TaskFailed { reason, state } => Error::task_failed(format!(
            "subtask of {} is {state}: {reason}",
            recipient_name(address)
        )),
        failure => failure,
    }
}

// --- Submitting -----------------------------------------------------------------------------------------------------

/// What a run knows of all its children.
#[derive(Default)]
pub(crate) struct Children {
    keys: HashSet<(String, String)>, // each with its mailbox
    last_number: Option<i64>,        // of those with a name
    is_watched: bool,
    refusals: HashMap<(String, String), usize>, // by mailbox and input
    /// The error for an input or a result that has not had its type.
    pub misfit: Option<String>,
    /// What the broker has listed, if this run has asked.
    pub earlier: Option<Vec<EarlierChild>>,
}

impl Children {
    /// Whether a call of this run has the child with this key.
    pub fn has_key(&self, mailbox: &str, key: &str) -> bool {
        self.keys.contains(&(mailbox.into(), key.into()))
    }

    pub fn on_saved(&mut self) {
        self.keys.clear();
        self.refusals.clear();
    }
}

/// The key of a child. If the call fails or is dropped, it is free again, so that the same call has the same key.
struct Reserved<'a> {
    scope: &'a Scope,
    mailbox: &'a str,
    key: &'a str,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        with_used_keys(self.scope, |used| {
            used.remove(&(self.mailbox.into(), self.key.into()))
        });
    }
}

/// One call of `submit`.
struct Submission {
    scope: Scope,
    to: String,
    mailbox: String, // or the description of a capability
    payload: Payload,
    options: SendOptions,
    stem: String, // of the key, if neither a row nor `msg_id` gives one
    task: OnceLock<Task>,
    trace: Context, // of the caller
}

/// Whether an earlier run has made a submission. The broker gets it again, but it has no span.
#[derive(Clone, Copy, PartialEq)]
enum Pass {
    First,
    Replay,
}

/// Start a child, or find it.
async fn submit(
    scope: &Scope,
    to: &str,
    mut payload: Payload,
    mut options: SendOptions,
) -> Result<Task, Error> {
    let (run, client) = (&scope.run, scope.run.link.patient_client());
    options.msg_id.take_if(|msg_id| msg_id.is_empty());
    check(run, to, &options)?;
    if run.link.would_leak(&options) && !payload.files.is_empty() {
        return Err(run.link.plain_refusal(scope.step.is_some()));
    }
    run.link.output.send_now();
    let (name, selection) = (options.name.take(), selection_of(to));
    let mut call = Call {
        exact: name.is_none(),
        placed: name.is_some(),
        ..scope.call(SUBTASK, "", b"")
    };
    if let Some(name) = &name {
        // A hash would let the broker guess a sealed payload.
        let outline = if options.seal_for.is_some() {
            Value::Null
        } else {
            outline(&payload)?
        };
        let input = [
            input_json(&(recipient_name(to) + &selection).into()),
            input_json(&outline),
        ]
        .join(&b',');
        call = Call {
            unseen: options.seal_for.is_some(),
            args: argument_digests(
                run.secret(),
                "subtask",
                &json!({"to": recipient_name(to) + &selection, "payload": outline}),
            ),
            ..scope.renamed(call, name, &input)
        };
        run.waits.become_durable();
    }
    let work = run.waits.enter().await?;
    let mailbox = recipient_name(&Box::pin(run.link.address_of_subtask(to)).await?); // a name can stand for the own mailbox
    client.resolve_option(&mut options.session).await?;
    let holder = if is_capability(to) {
        public_address(run.link.consumer.mail_address())
    } else {
        to
    };
    client
        .attach_files(
            holder,
            &mut payload,
            &mut options,
            Some(if run.is_dry { DRY_RUN } else { &run.link.task }),
        )
        .await?;
    let data = stable_bytes(payload.bytes()?);
    if name.is_none() {
        // The call has the hash of all clients. The key of the child lacks the type, because open tasks have such children.
        let input = options
            .msg_id
            .clone()
            .unwrap_or_else(|| hex_digest(&[payload.kind.as_bytes(), b"\n", &data].concat(), 32));
        let input = input + &selection;
        call = scope.renamed(call, &mailbox, input.as_bytes());
        match options.msg_id {
            // Children with different ids never hold each other up, like calls in different scopes.
            Some(_) => call.began.scope = scope.number_for(&format!("msg_id\n{input}")),
            None => call.args = argument_digests(run.secret(), "payload", &input.into()),
        }
    }
    let stem = name.unwrap_or_else(|| hex_digest(&data, DIGEST_DIGITS)) + &selection;
    if call.exact && options.msg_id.is_none() {
        call.began.child.clone_from(&stem);
    }
    let submission = Submission {
        scope: scope.clone(),
        to: to.into(),
        mailbox,
        payload,
        options,
        stem,
        task: OnceLock::new(),
        trace: scope.trace(),
    };
    if scope.step.is_some() {
        return submission.find_or_start(None, Pass::First).await;
    }
    drop(work);
    Arc::new(submission).perform(call).await
}

impl Submission {
    async fn perform(self: Arc<Self>, call: Call) -> Result<Task, Error> {
        let (run, input) = (&self.scope.run, call.input.clone());
        let (finding, starting) = (self.clone(), self.clone());
        let prepare: Prepare = Box::new(|record, value| {
            Box::pin(async move {
                finding
                    .find_or_start(Some(&record), Pass::Replay)
                    .await
                    .map(|_| value)
            })
        });
        if let Err(failure) = run
            .perform(call, Some(prepare), |call| async move {
                starting.execute(&call).await
            })
            .await
        {
            *run.state()
                .children
                .refusals
                .entry((self.mailbox.clone(), input))
                .or_default() += 1;
            return Err(failure);
        }
        self.task.get().cloned().ok_or_else(run_has_ended)
    }

    /// Start the child. One with a name first gets its number.
    async fn execute(&self, call: &Execution) -> Result<(), Error> {
        let mut record = call.record.clone();
        if record.began.place != 0 && record.row_of(SUBTASK).is_none() {
            call.begin_new_work().await?;
            let row = Row {
                reference: next_number(call),
                ..call.row(SUBTASK)
            };
            record.rows.push(Arc::new(row.clone()));
            call.write(row, Extras::default()).await?;
        }
        if !record.began.child.is_empty() {
            self.pause_if_reordered(call, &record.began.child).await?;
        }
        let pass = if call.run.is_before_answer() {
            Pass::Replay
        } else {
            Pass::First
        };
        match self.find_or_start(Some(&record), pass).await {
            Ok(_) => call.end(None, Extras::default(), None),
            Err(failure) if failure.code() == NO_AGENT => {
                let value = json!({"id": "", "state": "failed", "reason": failure.text(), "candidates": failure.candidates()});
                call.run.link.mark_final(&failure);
                let row = Row {
                    value,
                    error: NO_AGENT.into(),
                    ..result_call(&record).row(RESULT)
                };
                call.end_with_error(failure, row, Extras::default());
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// This does not return if an earlier run may have started the same child under another key.
    async fn pause_if_reordered(&self, call: &Execution, stem: &str) -> Result<(), Error> {
        let wanted = Wanted {
            to: &self.to,
            mailbox: &self.mailbox,
            payload: self.payload.bytes()?,
            stem,
        };
        if !Box::pin(call.run.has_reordered_child(wanted)).await? {
            return Ok(());
        }
        call.run.waits.become_durable(); // Only such a run can pause.
        call.run.change(|state| {
            let mismatch = Difference::Changed.between(None, state.machine.calls.get(&call.id));
            let detail = "an earlier subtask has the same items in another order: sort the lists of the payload";
            state.paused.get_or_insert(mismatch.because(detail));
        });
        call.begin_new_work().await
    }

    /// Inside a step, there is no record.
    async fn find_or_start(&self, record: Option<&Record>, pass: Pass) -> Result<Task, Error> {
        if let Some(task) = self.task.get() {
            return Ok(task.clone());
        }
        let Self {
            scope,
            to,
            mailbox,
            options,
            ..
        } = self;
        let (run, client, named) = (
            &scope.run,
            scope.run.link.patient_client(),
            record.and_then(|record| record.row_of(SUBTASK)),
        );
        let key = named
            .map(|row| format!("{}.{}", row.name, row.reference))
            .or(options.msg_id.clone());
        let key = key.unwrap_or_else(|| self.next_key(record));
        let reserved = Reserved {
            scope,
            mailbox,
            key: &key,
        };
        let mut child = Child {
            scope: scope.clone(),
            call: record.map(result_call),
            name: named.map(|row| row.name.clone()),
            node: String::new(),
            is_known: false,
            outcome: OnceLock::new(),
        };
        let task = if let Some(row) = record.and_then(|record| result_row(run, record)) {
            let outcome = run.store.value(&row).await?;
            if let Some(refusal) =
                Error::restored(&outcome).filter(|failure| failure.code() == NO_AGENT)
            {
                run.link.mark_final(&refusal); // format 1 has it as the result
                return Err(refusal);
            }
            // The id of a recorded child names the key of its agent.
            client
                .task(&text(&outcome["id"]))
                .inspect_err(|_| run.link.need_recipients())?
        } else if run.is_dry {
            let mailbox = if is_capability(to) {
                run.link.address()
            } else {
                mailbox
            };
            client.task(&format!("{mailbox}/unknown"))? // the function may need nothing but the handle
        } else {
            // After a retry from a step, a child is new unless the task has kept the row of its submission.
            let round = named.and_then(|row| row.round).unwrap_or(run.store.round);
            let key = if round == 0 {
                key.clone()
            } else {
                format!("{key}.r{round}")
            };
            let (task, reply) = client
                .at_address(to, |address| start(self, address, key.clone(), pass))
                .await?;
            (child.node, child.is_known) = (text(&reply["node"]), reply["duplicate"] == true);
            task
        };
        forget(reserved);
        Ok(self.task.get_or_init(|| task.with_child(child)).clone())
    }

    /// Equal calls of one run are different children. Neither a step that is skipped, a snapshot, a refusal nor the order of
    /// branches may change their counts.
    fn next_key(&self, record: Option<&Record>) -> String {
        let Self {
            scope,
            mailbox,
            stem,
            ..
        } = self;
        // After a release or a decision, the recorded call can have had another payload or scope.
        let recorded = record.map(|record| &record.began);
        let stem = recorded
            .map(|began| &began.child)
            .filter(|child| !child.is_empty())
            .unwrap_or(stem);
        let had_scope = match recorded {
            Some(began) if began.args.is_some() => began.scope != 0,
            _ => !scope.path.is_empty(),
        };
        let mut stem = match (&scope.step, scope.run.state().saves.key_floor) {
            (Some(step), _) => format!("{}.{stem}", step.key),
            (None, 0) => stem.into(),
            (None, floor) => format!("{stem}.{floor}"),
        };
        let mut first = 1;
        if let Some((input, count)) = record.and_then(|record| record.began.key.split_once('.')) {
            let refusals = scope
                .run
                .state()
                .children
                .refusals
                .get(&(mailbox.clone(), input.into()))
                .copied();
            first = count
                .parse()
                .unwrap_or(1_usize)
                .saturating_sub(refusals.unwrap_or_default())
                .max(1);
            if had_scope {
                stem = format!("{stem}.{input}");
            }
        }
        with_used_keys(scope, |used| {
            let mut keys = (first..=first + used.len()).map(|number| format!("{stem}.{number}"));
            keys.find(|key| used.insert((mailbox.into(), key.clone())))
                .unwrap_or_default()
        })
    }
}

/// Names the call for the result of a submission.
fn result_call(submission: &Record) -> Began {
    let key = submission.row_of(SUBTASK).map_or_else(
        || submission.began.key.clone(),
        |row| row.reference.to_string(),
    );
    Began {
        kind: RESULT.into(),
        name: submission.began.name.clone(),
        key,
        ..Began::default()
    }
}

/// Returns the row of a child's result, if an earlier run has seen the end of the child.
fn result_row(run: &Run, submission: &Record) -> Option<Arc<Row>> {
    let (call, state) = (result_call(submission), run.state());
    let index = &state.machine.matcher.index;
    let record = if submission.is_saved {
        index.saved_with_key(&call)
    } else {
        index.with_key(&call, &call.key)
    };
    let received = record.filter(|record| record.ended.is_some() && record.dropped.is_none());
    received?
        .rows
        .last()
        .filter(|row| row.kind == RESULT)
        .cloned()
}

fn check(run: &Run, to: &str, options: &SendOptions) -> Result<(), Error> {
    if run.id.is_empty() {
        return Err(Error::task_failed(
            "there can be no subtask, because the message was not sent with `submit`",
        ));
    }
    check_unsealed(to, options)?;
    match (&options.name, &options.msg_id) {
        (Some(_), Some(_)) => Err(Error::invalid_request(
            "a subtask has either a `name` or a `msg_id`",
        )),
        (Some(name), None) => check_name(name, "submit"),
        (None, None) if options.seal_for.is_some() => Err(Error::invalid_request(
            "a sealed subtask needs a `name` or a `msg_id`, by which the next run finds it",
        )),
        (None, _) => Ok(()),
    }
}

/// What counts of a payload for the row of a child with a name.
fn outline(payload: &Payload) -> Result<Value, Error> {
    let data = payload.data.as_ref().map_err(Error::clone)?;
    let mut value = result_value(Decoded::new(
        data,
        &[(TYPE.into(), payload.kind.into())].into(),
    ))["result"]
        .take();
    let of_file = |file: &File| {
        json!([
            file.name(),
            file.reference().map_or("", |stored| &stored.sha256)
        ])
    };
    replace_parts(&mut value, &|part| {
        payload
            .files
            .iter()
            .find(|file| *part == file.mark)
            .map(of_file)
    });
    Ok(value)
}

/// The number for a child with a name.
fn next_number(call: &Execution) -> i64 {
    let State { children, rows, .. } = &mut *call.run.state();
    let earlier = rows
        .iter()
        .filter(|row| row.kind == SUBTASK)
        .map(|row| row.reference);
    let number = children
        .last_number
        .or_else(|| earlier.max())
        .unwrap_or_default()
        + 1;
    *children
        .last_number
        .insert(number.max(call.record.began.id))
}

fn with_used_keys<T>(scope: &Scope, change: impl FnOnce(&mut HashSet<(String, String)>) -> T) -> T {
    match &scope.step {
        Some(step) => change(&mut step.child_keys.lock().unwrap()),
        None => change(&mut scope.run.state().children.keys),
    }
}

/// Returns bytes for a payload that depend neither on the order of a `HashMap` nor on the ids of
/// uploads, which are random.
pub(crate) fn stable_bytes(payload: &[u8]) -> Vec<u8> {
    let Ok(mut value) = serde_json::from_slice::<Value>(payload) else {
        return payload.into();
    };
    replace_parts(&mut value, &|part| {
        Reference::of_file(part).map(|file| json!([file.sha256, file.name]))
    });
    input_json(&value)
}

/// The child, and the reply of the broker.
async fn start(
    submission: &Submission,
    address: String,
    mut key: String,
    pass: Pass,
) -> Result<(Task, Value), Error> {
    let (run, payload) = (&submission.scope.run, &submission.payload);
    let (link, mut options) = (&run.link, submission.options.clone());
    if options.msg_id.take().is_none_or(|msg_id| msg_id != key) && key.len() > NAME_BYTES_MAX {
        key = hex_digest(key.as_bytes(), 64);
    }
    // If the child exists, the broker has had this text before.
    if link.would_leak(&options) && !Box::pin(link.has_child(&key)).await? {
        return Err(link.plain_refusal(submission.scope.step.is_some()));
    }
    let is_own = public_address(&address) == public_address(link.consumer.mail_address());
    if is_own {
        options.priority.get_or_insert(Priority::Urgent); // otherwise all other parents would start first
    }
    let msg_id = Some(format!("{}/{key}", link.current.task));
    let mut seal = MessageSeal::of(
        &address,
        &SendOptions {
            msg_id,
            ..options.clone()
        },
    );
    if let Some(seal) = &mut seal {
        seal.head.root = link.root_of_subtasks();
        if link.sealer().recipient(&seal.recipient).is_err() {
            Box::pin(link.need_key_if_started(&key)).await?;
        }
    }
    let mut item = SendItem::with_options(&address, payload, options, seal.clone(), link.sealer())?;
    let is_normal = submission.options.priority == Some(Priority::Normal);
    if is_normal && item.0["headers"]["mq9-priority"].is_null() {
        // Without the header, the child could inherit a priority.
        item.0["headers"]["mq9-priority"] = Priority::Normal.as_str().into();
    }
    let span = (pass == Pass::First).then(|| item.start_span(&submission.trace));
    item.continue_trace(&submission.trace); // without a span, in case the broker lacks the child
    let fields = json!({"key": key, "sends": [item.0]});
    let reply = link.send(Update::task("TASK.SUBMIT", fields)).await;
    if let Some(span) = span {
        span.on_sent(&address, &reply);
    }
    let reply = reply?;
    if is_own || reply["mail_address"] == public_address(link.consumer.mail_address()) {
        link.consumer.replace_worker(link);
    } else if link.consumer.options.concurrency.is_none()
        && !replace(&mut run.state().children.is_watched, true)
    {
        let run = run.clone();
        tokio::spawn(
            async move { either(give_up_place_when_blocked(&run), run.waits.closed()).await },
        );
    }
    Ok((
        link.patient_client().submitted(&address, &reply, seal)?,
        reply,
    ))
}

/// A run that cannot end while it waits must not stop its agent, for example while a child waits for a person.
async fn give_up_place_when_blocked(run: &Run) -> Result<(), Error> {
    let mut pause = FIRST_CHECK;
    loop {
        sleep(pause).await;
        if !run.waits.can_end() && run.link.read_queue().await?["blocked"] == true {
            run.link.consumer.replace_worker(&run.link);
            return Ok(());
        }
        pause = CHECK_MAX.min(2 * pause);
    }
}

// --- Waiting --------------------------------------------------------------------------------------------------------

/// What the handle of a child knows of its parent, whose run can end while it waits.
pub(crate) struct Child {
    pub scope: Scope,
    call: Option<Began>, // of its result; none inside a step
    name: Option<String>,
    node: String,                                 // empty: this run has not submitted it
    is_known: bool,                               // an earlier run has started it
    outcome: OnceLock<Result<TaskStatus, Error>>, // as the function has received it
}

impl Child {
    /// The run must not end during a download, or while it reads parts: its task would not continue for them.
    pub fn work(&self) -> Work {
        self.scope.run.waits.work()
    }

    /// A run that collects a clean-up reads no parts.
    pub fn has_output(&self) -> bool {
        !self.scope.run.is_dry
    }

    /// Remembers that a result does not fit its type. If this error of `Task::result` ends a
    /// replay, the type has changed.
    pub fn on_misfit(&self, failure: &Error) {
        self.scope.run.state().children.misfit = Some(failure.to_string());
    }

    /// `Task::wait_for_result` for the parent.
    pub async fn wait_for_result(
        self: &Arc<Self>,
        task: &Task,
        timeout: Option<Duration>,
    ) -> Result<TaskStatus, Error> {
        if let Some(known) = self.outcome.get() {
            return known.clone();
        }
        let is_recorded =
            !self.scope.run.waits.is_closed() && self.scope.of_caller().step.is_none();
        let Some(named) = self.call.as_ref().filter(|_| is_recorded) else {
            return task.follow_to_result(timeout).await;
        };
        let mut call = Call {
            input: named.key.clone(),
            keyed: true,
            ..self.scope.call(RESULT, "", b"")
        };
        call.began.name.clone_from(&named.name);
        let status = Arc::new(OnceLock::new());
        let (found, of_task) = (status.clone(), task.clone());
        let prepare: Prepare = Box::new(|_, value| {
            Box::pin(async move {
                drop(found.set(status_in(value, &of_task).await?));
                Ok(Value::Null)
            })
        });
        let (child, task) = (self.clone(), task.clone());
        let waiting = self
            .scope
            .run
            .perform(call, Some(prepare), move |call| async move {
                child.record(&call, &task, timeout).await
            });
        match waiting
            .await
            .and_then(|_| status.get().cloned().ok_or_else(run_has_ended))
        {
            ended @ (Ok(_) | Err(Error::TaskFailed { .. })) => {
                self.outcome.get_or_init(|| ended).clone()
            }
            failure => failure,
        }
    }

    async fn record(
        &self,
        call: &Execution,
        task: &Task,
        timeout: Option<Duration>,
    ) -> Result<(), Error> {
        let now = SystemTime::now();
        let status = self.wait_for_end(call, task, timeout).await?;
        call.in_turn(unix_ms(status.updated)).await?;
        if !call.run.is_before_answer() {
            let start = if self.is_known { status.created } else { now };
            Span::record_wait(&call.run, "subtask", self.name.as_deref(), start);
        }
        let mut row = Row {
            value: json!({"id": task.id(), "node": self.node}),
            ..call.row(RESULT)
        };
        let may_store = !task.is_sealed() || call.run.link.head().is_some(); // all rows of a plain parent are plain
        if status.state != "completed" {
            (row.error, row.value["state"]) = (status.state.clone(), json!(status.state));
            if may_store {
                row.value["reason"] = short_reason(&status.reason).into();
            }
        } else if may_store && !status.has_files && !status.result_object {
            row.value["result"] = status.result.0.clone();
        }
        call.end(Some(row), Extras::default(), status.completed().err());
        Ok(())
    }

    async fn wait_for_end(
        &self,
        call: &Execution,
        task: &Task,
        timeout: Option<Duration>,
    ) -> Result<TaskStatus, Error> {
        if call.run.is_dry {
            call.begin_new_work().await?;
        }
        // On a slow connection, each run would otherwise end before it has the reply.
        if self.is_known && task.has_ended().await? {
            return task.follow_to_end(None).await;
        }
        call.stop_looking();
        if timeout.is_some() || self.node.is_empty() {
            return task.follow_to_end(timeout).await;
        }
        call.wait(
            Wait {
                child: self.node.clone(),
                ..Wait::default()
            },
            task.follow_to_end(None),
        )
        .await
    }
}

/// The status for the value of a row. Files and sealed values stay with the child.
async fn status_in(mut value: Value, task: &Task) -> Result<TaskStatus, Error> {
    let Some(result) = value.get_mut("result") else {
        return task.follow_to_result(None).await;
    };
    let mut status = TaskStatus::from_reply(task.id().into(), &json!({"state": "completed"}));
    status.result = Json::of_task(result.take(), task.is_sealed());
    Ok(status)
}
