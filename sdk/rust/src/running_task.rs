//! What a function can do while it processes a message.
//!
//! After a crash, a question or a long wait, any worker runs the function again from its first line, with the same input. Each
//! call then returns what it has returned before. The other files each have one job:
//!
//! | | |
//! | --- | --- |
//! | replay/, dispatcher.rs, calls.rs | which call gets which outcome, and when |
//! | row_writer.rs, step_store.rs | the rows |
//! | steps.rs, sleeps.rs, task_signals.rs, asking.rs, subtasks.rs, sends.rs, cleanup.rs | one kind of call each |
//! | forms/ | fan-out, timeout, approval, and recorded values |
//! | run.rs, waits.rs, scope.rs | what these calls share, when a run ends, and in which step a call is |
//! | snapshots.rs, task_link.rs | the snapshot, and the requests |
//!
//! A sealed task has a sealed first message. Its events, parts and result are sealed for the caller, and its snapshot and rows
//! for this agent.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::errors::Error;
use crate::message::{Json, Message};
use crate::run_output::Source;
use crate::scope::Scope;
use crate::task_link::Link;

/// The message that a function processes, and what the function can do meanwhile: run steps, wait, ask, save its state, report
/// progress, emit output, and send messages.
///
/// Without a task, `step` and `save` store nothing, `progress` and `emit` have no effect, and the calls that wait return an error.
#[derive(Clone)]
pub struct RunningTask {
    /// The id of the task, or "".
    pub id: String,
    /// The first message of the task.
    pub message: Message,
    scope: Scope,
}

/// The task whose function has called, for code deep in a tool. `None` outside a function, and in a task that it has spawned.
///
/// Inside a step, the result belongs to this step, also if it moves to a spawned task or to a thread.
pub fn current_task() -> Option<RunningTask> {
    Scope::current().map(RunningTask::new)
}

impl RunningTask {
    pub(crate) fn new(scope: Scope) -> Self {
        let mut message = scope.run.link.first().clone();
        if message.objects.is_some() {
            message.read_with(&scope.run.link.patient_client());
        }
        Self {
            id: scope.run.id.clone(),
            message,
            scope,
        }
    }

    /// Where the caller runs.
    pub(crate) fn scope(&self) -> Scope {
        self.scope.of_caller()
    }

    pub(crate) fn link(&self) -> &Arc<Link> {
        &self.scope.run.link
    }

    /// What an earlier run has saved. Only a function that reads it can skip the steps and questions before it.
    pub fn snapshot<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        let value = self.scope.run.state().read_snapshot();
        Json::of_task(value, self.link().head().is_some()).decode()
    }

    /// Store the state of the work, which JSON can represent. After a crash, the next run gets it as `snapshot`.
    ///
    /// For a run that has read it, it replaces the steps and answers before it. So the function must continue from there.
    pub async fn save<T: Serialize + ?Sized>(&self, snapshot: &T) -> Result<(), Error> {
        let value = self.link().own_call(Json::named(snapshot, "snapshot"))?.0;
        let run = self.scope().run;
        self.link().own_call(run.check_save())?;
        self.link().own_call(run.save(value).await)
    }

    /// Whether the function repeats code that an earlier run has passed, so that a logger can be
    /// silent. Only use it for output: a replay must make the same calls as the first run.
    pub fn is_replaying(&self) -> bool {
        let Scope { run, step, .. } = self.scope();
        step.is_none() && (run.is_repeating() || run.is_before_answer())
    }

    /// Tell everyone who watches the task how far it is. The value is anything that JSON can represent.
    pub async fn progress<T: Serialize + ?Sized>(&self, value: &T) -> Result<(), Error> {
        let (link, run) = (self.link(), self.scope().run);
        let event = link.own_call(Json::named(value, "progress"))?;
        if run.is_repeating() {
            return Ok(());
        }
        let _work = run.waits.enter().await?;
        link.own_call(
            run.keeping_cause(link.update(json!({"event": event.0})))
                .await,
        )
    }

    /// Add a part to the live output that [`Task::stream`](crate::Task::stream) returns, for example some words of a model.
    ///
    /// This never waits, and any thread can call it. The value is anything that JSON can represent, up to 64 KiB. The broker
    /// stores parts only with their step, so the result must be complete without them. After the end of the run, this returns an
    /// error; so a thread of the function learns that it must stop.
    pub fn emit<T: Serialize + ?Sized>(&self, value: &T) -> Result<(), Error> {
        self.emit_from(value, None)
    }

    /// The part becomes void with the running step, and with `source`.
    pub(crate) fn emit_from<T: Serialize + ?Sized>(
        &self,
        value: &T,
        source: Option<&Source>,
    ) -> Result<(), Error> {
        let Scope { run, step, .. } = self.scope();
        run.link.check_running("emit")?;
        let part = Json::named(value, "part")?.0;
        if run.id.is_empty() || run.is_dry {
            return Ok(());
        }
        run.link
            .emit(part, step.iter().map(|step| &step.output).chain(source))
    }
}
