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
//! The description of a capability stands for the address. NO_AGENT is stored like a failure, so a replay takes the same branch.

use std::collections::HashSet;
use std::mem::{forget, replace};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::errors::Error;
use crate::file::{File, replace_parts};
use crate::history::{Call, NAME_BYTES_MAX, RESULT, Row, SUBTASK, check_name, input_json};
use crate::keys::hex_digest;
use crate::message::{Json, Payload, Priority, public_address};
use crate::options::{Reply, SendMessage, SendOptions};
use crate::reference::Reference;
use crate::retry::either;
use crate::routing::{NO_AGENT, check_unsealed, is_capability, recipient_name, selection_of};
use crate::run::{Run, State};
use crate::run_output::Source;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sealing::MessageSeal;
use crate::step_store::{Extras, result_value};
use crate::task::{Task, TaskStatus};
use crate::task_link::Update;
use crate::values::{Decoded, TYPE};
use crate::waits::{Wait, Work};
use crate::wire::{SendItem, short_reason, text};

const FIRST_CHECK: Duration = Duration::from_millis(50); // most parents have ended before they would ask the broker
const CHECK_MAX: Duration = Duration::from_secs(1);

impl RunningTask {
    /// Open a task as a child of this one. The end of this task cancels it, so wait for its result.
    ///
    /// In a later run, a call with the same address and payload finds the same child. If the payload differs between runs, or is
    /// sealed, the call needs a [`name`](SendMessage::name). With a name, or after a step, [`Task::result`] waits without a worker.
    pub fn submit(&self, mail_address: &str, payload: impl Into<Payload>) -> SendMessage<Reply<Task>> {
        let (scope, to, payload) = (self.scope(), mail_address.to_owned(), payload.into());
        SendMessage::call(move |options| async move { scope.run.link.own_call(submit(&scope, &to, payload, options).await) })
    }

    /// [`submit`](Self::submit) a child, and wait for its result. If it has none, the error is `TaskFailed`.
    pub fn call<T: DeserializeOwned + Send + 'static>(
        &self, mail_address: &str, payload: impl Into<Payload>,
    ) -> SendMessage<Reply<T>> {
        let (mut submitting, to) = (self.submit(mail_address, payload), mail_address.to_owned());
        SendMessage::call(move |options| async move {
            submitting.options = options;
            submitting.await?.result().await.map_err(|failure| failure_of_child(&to, failure))
        })
    }

    /// Pass on the live output of a subtask, and return its result as [`call`](Self::call) does. Failed attempts are withdrawn.
    pub async fn relay<T: DeserializeOwned + Send + 'static>(&self, child: &Task) -> Result<T, Error> {
        let (source, mut parts) = (Source::default(), child.stream_without_result());
        while let Some(part) = parts.next().await.transpose()? {
            if part.kind == "restart" {
                self.link().withdraw(&source);
            } else if part.kind == "part" || !part.text().is_empty() {
                self.emit_from(&part.value, Some(&source))?;
            }
        }
        let result = child.result().await.inspect_err(|_| self.link().withdraw(&source));
        result.map_err(|failure| failure_of_child(child.parts().0, failure))
    }
}

fn failure_of_child(address: &str, failure: Error) -> Error {
    match failure {
        Error::TaskFailed { reason, state } => {
            Error::task_failed(format!("subtask of {} is {state}: {reason}", recipient_name(address)))
        }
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
}

/// The key of a child. If the call fails or is dropped, it is free again, so that the same call has the same key.
struct Reserved<'a> {
    scope: &'a Scope,
    mailbox: &'a str,
    key: &'a str,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        with_used_keys(self.scope, |used| used.remove(&(self.mailbox.into(), self.key.into())));
    }
}

/// Start a child, or find it.
async fn submit(scope: &Scope, to: &str, mut payload: Payload, mut options: SendOptions) -> Result<Task, Error> {
    let (run, client) = (&scope.run, scope.run.link.client());
    options.msg_id.take_if(|msg_id| msg_id.is_empty());
    check(run, to, &options)?;
    let name = options.name.take();
    let named = match &name {
        Some(name) if scope.step.is_none() => {
            // A hash would let the broker guess a sealed payload.
            let input = if options.seal_for.is_some() { Value::Null } else { outline(&payload)? };
            Some(reserve(run, name, to, &input).await?)
        }
        _ => None,
    };
    let _work = run.waits.enter().await?;
    let address = client.look_up(to).await?; // a name can stand for the own mailbox
    client.resolve_option(&mut options.session).await?;
    let own_mailbox = public_address(run.link.consumer.mail_address());
    let holder = if is_capability(to) { own_mailbox } else { to };
    client.attach_files(holder, &mut payload, &mut options, Some(&run.link.task)).await?;
    let (mailbox, data) = (&recipient_name(&address), stable_bytes(payload.bytes()?));
    let own_name = options.msg_id.clone().or(name);
    let selection = selection_of(to);
    let key = match (&named, &options.msg_id) {
        (Some(named), _) => format!("{}.{}", named.name, named.key),
        (None, Some(msg_id)) => msg_id.clone(),
        (None, None) => next_key(scope, mailbox, &(own_name.clone().unwrap_or_else(|| hex_digest(&data, 32)) + &selection)),
    };
    // The row has the hash of all clients. The key of the child lacks the type, because open tasks have such children.
    let input = own_name.unwrap_or_else(|| hex_digest(&[payload.kind.as_bytes(), b"\n", &data].concat(), 32)) + &selection;
    let call = named.or_else(|| scope.step.is_none().then(|| run.state().history.call(RESULT, mailbox, input.as_bytes())));
    let reserved = Reserved { scope, mailbox, key: &key };
    let mut child =
        Child { scope: scope.clone(), call, node: String::new(), is_known: false, outcome: None, has_row: false.into() };
    let task = if let Some(outcome) = stored_outcome(run, child.call.as_ref()).await? {
        if outcome["id"] == "" {
            let failure = Error::new(NO_AGENT, text(&outcome["reason"])).with_candidates(&outcome);
            run.link.mark_final(&failure);
            return Err(failure);
        }
        client.task(&text(&child.outcome.insert(outcome)["id"]))?
    } else if run.is_collecting {
        let mailbox = if is_capability(to) { own_mailbox } else { mailbox };
        client.task(&format!("{mailbox}/unknown"))? // the function may need nothing but the handle
    } else {
        let started = client.at_address(to, |address| start(run, address, &key, &payload, options.clone())).await;
        if let (Err(failure), Some(call)) = (&started, &child.call)
            && failure.code() == NO_AGENT
        {
            record_refusal(run, call, failure).await?;
        }
        let (task, reply) = started?;
        (child.node, child.is_known) = (text(&reply["node"]), reply["duplicate"] == true);
        task
    };
    forget(reserved);
    Ok(task.with_child(child))
}

async fn record_refusal(run: &Arc<Run>, call: &Call, failure: &Error) -> Result<(), Error> {
    let value = json!({"id": "", "state": "failed", "reason": failure.text(), "candidates": failure.candidates()});
    run.record(Row { value, error: NO_AGENT.into(), ..call.row(RESULT) }, Extras::default()).await?;
    run.link.mark_final(failure);
    Ok(())
}

fn check(run: &Run, to: &str, options: &SendOptions) -> Result<(), Error> {
    if run.id.is_empty() {
        return Err(Error::task_failed("there can be no subtask, because the message was not sent with `submit`"));
    }
    check_unsealed(to, options)?;
    match (&options.name, &options.msg_id) {
        (Some(_), Some(_)) => Err(Error::invalid_request("a subtask has either a `name` or a `msg_id`")),
        (Some(name), None) => check_name(name, "submit"),
        (None, None) if options.seal_for.is_some() => {
            Err(Error::invalid_request("a sealed subtask needs a `name` or a `msg_id`, by which the next run finds it"))
        }
        (None, _) => Ok(()),
    }
}

/// What counts of a payload for the row of a child with a name.
fn outline(payload: &Payload) -> Result<Value, Error> {
    let data = payload.data.as_ref().map_err(Error::clone)?;
    let mut value = result_value(Decoded::new(data, &[(TYPE.into(), payload.kind.into())].into()))["result"].take();
    let of_file = |file: &File| json!([file.name(), file.reference().map_or("", |stored| &stored.sha256)]);
    replace_parts(&mut value, &|part| payload.files.iter().find(|file| *part == file.mark).map(of_file));
    Ok(value)
}

/// The call for the result of a child with a name. Its key is the number of the child.
async fn reserve(run: &Arc<Run>, name: &str, to: &str, payload: &Value) -> Result<Call, Error> {
    let input = [input_json(&(recipient_name(to) + &selection_of(to)).into()), input_json(payload)].join(&b',');
    run.waits.become_durable();
    let call = run.state().history.call_with_place(SUBTASK, name, &input);
    let row = match run.find(SUBTASK, &call).await? {
        Some(row) => run.value(&row).await.map(|_| row)?, // checks the seal
        None => {
            let _work = run.begin_new_work().await?;
            run.record(Row { reference: next_number(run), ..call.row(SUBTASK) }, Extras::default()).await?
        }
    };
    Ok(Call { name: call.name, key: row.reference.to_string(), place: 0 })
}

fn next_number(run: &Run) -> i64 {
    let State { children, history, .. } = &mut *run.state();
    let earlier = history.rows.iter().filter(|row| row.kind == SUBTASK).map(|row| row.reference);
    let number = children.last_number.or_else(|| earlier.max()).unwrap_or_default() + 1;
    *children.last_number.insert(number)
}

/// Equal calls of one run are different children. Neither a step that is skipped nor a snapshot may change their counts.
fn next_key(scope: &Scope, mailbox: &str, stem: &str) -> String {
    let stem = match (&scope.step, scope.run.state().history.floor) {
        (Some(step), _) => format!("{}.{stem}", step.key),
        (None, 0) => stem.into(),
        (None, floor) => format!("{stem}.{floor}"),
    };
    with_used_keys(scope, |used| {
        let mut keys = (1..=used.len() + 1).map(|number| format!("{stem}.{number}"));
        keys.find(|key| used.insert((mailbox.into(), key.clone()))).unwrap_or_default()
    })
}

fn with_used_keys<T>(scope: &Scope, change: impl FnOnce(&mut HashSet<(String, String)>) -> T) -> T {
    match &scope.step {
        Some(step) => change(&mut step.child_keys.lock().unwrap()),
        None => change(&mut scope.run.state().children.keys),
    }
}

/// They depend neither on the order of a `HashMap` nor on the ids of uploads, which are random.
fn stable_bytes(payload: &[u8]) -> Vec<u8> {
    let Ok(mut value) = serde_json::from_slice::<Value>(payload) else { return payload.into() };
    replace_parts(&mut value, &|part| Reference::of_file(part).map(|file| json!([file.sha256, file.name])));
    input_json(&value)
}

/// The value of the row, if an earlier run has seen the end of the child. After a retry, one without a result runs again.
async fn stored_outcome(run: &Run, call: Option<&Call>) -> Result<Option<Value>, Error> {
    loop {
        let Some(row) = call.and_then(|call| run.state().history.take_equal(RESULT, call)) else { return Ok(None) };
        if row.error.is_empty() || row.number > run.store.retried_at {
            return run.value(&row).await.map(Some);
        }
    }
}

/// After a retry from a step, a child is new unless the task has kept the row of its submission.
fn round_of(run: &Run, key: &str) -> i64 {
    if run.store.round == 0 {
        return 0;
    }
    let of_child = |row: &Row| row.round.filter(|_| key == format!("{}.{}", row.name, row.reference));
    run.state().history.rows.iter().find_map(of_child).unwrap_or(run.store.round)
}

/// The child, and the reply of the broker.
async fn start(
    run: &Arc<Run>, address: String, key: &str, payload: &Payload, mut options: SendOptions,
) -> Result<(Task, Value), Error> {
    let link = &run.link;
    let mut key = match round_of(run, key) {
        0 => key.to_owned(),
        round => format!("{key}.r{round}"),
    };
    if options.msg_id.take().is_none_or(|msg_id| msg_id != key) && key.len() > NAME_BYTES_MAX {
        key = hex_digest(key.as_bytes(), 64);
    }
    let is_own = public_address(&address) == public_address(link.consumer.mail_address());
    if is_own {
        options.priority.get_or_insert(Priority::Urgent); // otherwise all other parents would start first
    }
    let msg_id = Some(format!("{}/{key}", link.current.task));
    let seal = MessageSeal::of(&address, &SendOptions { msg_id, ..options.clone() });
    let item = SendItem::with_options(&address, payload, options, seal.clone(), link.sealer())?;
    let reply = link.send(Update::task("TASK.SUBMIT", json!({"key": key, "sends": [item.0]}))).await?;
    if is_own || reply["mail_address"] == public_address(link.consumer.mail_address()) {
        link.consumer.replace_worker(link);
    } else if link.consumer.options.concurrency.is_none() && !replace(&mut run.state().children.is_watched, true) {
        let run = run.clone();
        tokio::spawn(async move { either(make_room_when_blocked(&run), run.waits.closed()).await });
    }
    Ok((link.client().submitted(&address, &reply, seal)?, reply))
}

/// A run that cannot end while it waits must not stop its agent, for example while a child waits for a person.
async fn make_room_when_blocked(run: &Run) -> Result<(), Error> {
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
    scope: Scope,
    call: Option<Call>,     // for the row of its result; none inside a step
    node: String,           // empty: this run has not submitted it
    is_known: bool,         // an earlier run has started it
    outcome: Option<Value>, // the value of that row
    has_row: AtomicBool,    // from this run
}

impl Child {
    /// The run must not end during a download, or while it reads parts: its task would not continue for them.
    pub fn work(&self) -> Work {
        self.scope.run.waits.work()
    }

    /// A run that collects a clean-up reads no parts.
    pub fn has_output(&self) -> bool {
        !self.scope.run.is_collecting
    }

    /// `Task::wait_for_result` for the parent.
    pub async fn wait_for_result(&self, task: &Task, timeout: Option<Duration>) -> Result<TaskStatus, Error> {
        let outcome = self.outcome.as_ref().unwrap_or(&Value::Null);
        if let Some(result) = outcome.get("result") {
            let mut status = TaskStatus::from_reply(task.id().into(), &json!({"state": "completed"}));
            status.result = Json::of_task(result.clone(), task.is_sealed());
            return Ok(status);
        }
        if outcome.get("reason").is_some() {
            return Err(Error::TaskFailed { reason: text(&outcome["reason"]), state: text(&outcome["state"]) });
        }
        if self.scope.run.waits.is_closed() {
            return task.follow_to_result(timeout).await;
        }
        let result = self.wait_for_end(task, timeout).await;
        let (value, error) = match &result {
            Ok(status) if status.has_files || status.result_object => (json!({"id": task.id()}), ""), // it stays with the child
            Ok(status) => (json!({"id": task.id(), "result": status.result.0}), ""),
            Err(Error::TaskFailed { reason, state }) => {
                (json!({"id": task.id(), "reason": short_reason(reason), "state": state}), state.as_str())
            }
            Err(_) => return result,
        };
        let would_be_plain = task.is_sealed() && self.scope.run.link.head().is_none(); // as all rows of a plain parent
        let value = if would_be_plain { json!({"id": task.id()}) } else { value };
        if let Some(call) = self.call.as_ref().filter(|_| self.outcome.is_none() && !self.has_row.swap(true, Ordering::Relaxed))
        {
            self.scope.run.record(Row { value, error: error.into(), ..call.row(RESULT) }, Extras::default()).await?;
        }
        result
    }

    async fn wait_for_end(&self, task: &Task, timeout: Option<Duration>) -> Result<TaskStatus, Error> {
        let run = &self.scope.run;
        if self.outcome.is_none() && run.is_collecting {
            return run.halt().await;
        }
        let work = run.waits.enter().await?;
        let can_end_run = timeout.is_none() && self.scope.of_caller().step.is_none() && !self.node.is_empty();
        // On a slow connection, each run would otherwise end before it has the reply.
        let may_have_ended = self.is_known && run.waits.is_durable();
        if !can_end_run || (may_have_ended && task.has_ended().await?) {
            return task.follow_to_result(timeout).await;
        }
        drop(work);
        run.waits.wait(Wait { child: self.node.clone(), ..Wait::default() }, task.follow_to_result(None)).await
    }
}
