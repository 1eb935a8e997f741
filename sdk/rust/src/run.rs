//! One run of a function: what its steps, sleeps, signals, questions and subtasks share, and how it begins and ends.
//!
//! A run is *durable* if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
//! and ends when it only waits. docs/decisions/0094 has the reasons.

use std::collections::HashSet;
use std::future::pending;
use std::mem::take;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::{Value, json};
use tracing::warn;

use crate::errors::{Error, Failure, verdict};
use crate::history::{ANSWER, CLEANUP, Call, History, Row};
use crate::keys::hex_digest;
use crate::panics::caught;
use crate::retry::either;
use crate::sends::{Outgoing, send_items};
use crate::snapshots::{Occasion, Snapshot, load_snapshot, stored_snapshot};
use crate::step_store::{Extras, StepStore};
use crate::steps::Plan;
use crate::subtasks::Children;
use crate::task_link::{Link, Stopped};
use crate::task_signals::Signals;
use crate::waits::{Wait, Waits, Work, wait_fields};

const FINISH: Duration = Duration::from_secs(60); // after an error in one branch, for the steps of the others

pub(crate) struct Run {
    pub link: Arc<Link>,
    /// The id of the task as the function sees it. In a clean-up, it is that of the first task.
    pub id: String,
    pub store: StepStore,
    pub waits: Arc<Waits>,
    /// The run does nothing new: it only finds the clean-up of a task that has ended.
    pub is_collecting: bool,
    state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    pub history: History,
    pub snapshot: Snapshot,
    pub sends: Vec<Outgoing>,
    pub signals: Option<Signals>,
    pub children: Children,
    pub has_cleanup: bool,
    /// Only a run that collects keeps them.
    pub cleanups: Vec<Plan<'static>>,
}

/// Ends a run, also if the worker is dropped.
struct Closing<'a>(&'a Waits);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Run {
    /// Get what earlier runs have stored. The error is NOT_SEALED if the message and the snapshot do not belong together.
    pub async fn load(link: &Arc<Link>) -> Result<Arc<Self>, Error> {
        let (mut store, mut state) = (StepStore::new(link, &link.task), State::default());
        if link.head().is_some() || (!link.task.is_empty() && link.current.attempt != 1) {
            state = Box::pin(load_state(link, &mut store)).await?; // in a box, because each run moves this future
        }
        let waits = Arc::new(Waits::default());
        if state.history.rows.iter().any(|row| row.number > 0) {
            waits.become_durable();
        }
        let (link, id) = (link.clone(), link.current.task.clone());
        Ok(Arc::new(Self { link, id, store, waits, is_collecting: false, state: Mutex::new(state) }))
    }

    /// The run that collects the clean-up of another task in the same mailbox.
    pub async fn load_for_cleanup(link: &Arc<Link>, name: &str) -> Result<Arc<Self>, Error> {
        let (mut store, waits) = (StepStore::new(link, name), Arc::new(Waits::default()));
        let history = History::new(store.load().await?, 0, &link.first().sealed_id);
        waits.become_durable();
        let (id, state) = (format!("{}/{name}", link.address()), Mutex::new(State { history, ..State::default() }));
        Ok(Arc::new(Self { link: link.clone(), id, store, waits, is_collecting: true, state }))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Whether the function passes code that an earlier run has passed, and whose progress is known.
    pub fn is_repeating(&self) -> bool {
        self.is_collecting || (self.waits.is_durable() && self.state().history.is_replaying)
    }

    /// Names a call for other systems: the same text in each run, and another one for each call.
    pub fn stable_key(&self, call: &Call) -> String {
        let (task, round, floor) = (&self.link.current.task, self.store.round, self.state().history.floor);
        hex_digest(format!("{task}\n{round}\n{floor}\n{}\n{}", call.name, call.key).as_bytes(), 32)
    }

    // --- Rows -------------------------------------------------------------------------------------------------------

    /// `History::take` for a call that any branch can make. A branch with the same input as the row goes first.
    pub async fn find(&self, kind: &str, call: &Call) -> Result<Option<Row>, Error> {
        let _work = self.waits.enter().await?;
        {
            let history = &mut self.state().history;
            let row = history.take_equal(kind, call);
            if row.is_some() || history.at_place(kind, call).is_none() {
                return Ok(row);
            }
        }
        self.waits.let_others_pass(|| self.state().history.at_place(kind, call).is_some()).await;
        Ok(self.state().history.take(kind, call))
    }

    /// The value of a row.
    pub async fn value(&self, row: &Row) -> Result<Value, Error> {
        let _work = row.is_object.then(|| self.waits.work());
        self.store.value(row).await
    }

    /// The caller has no row. This does not return if the run may do nothing new.
    pub async fn begin_new_work(&self) -> Result<Work, Error> {
        if self.is_collecting {
            return self.halt().await;
        }
        let work = self.waits.enter().await?;
        self.state().history.is_replaying = false;
        Ok(work)
    }

    /// Wait for the end of the run.
    pub async fn halt<T>(&self) -> Result<T, Error> {
        self.waits.wait(Wait::default(), pending()).await
    }

    /// Store a row, or keep it until the run becomes durable. Returns it with its `due_ms`.
    pub async fn record(self: &Arc<Self>, mut row: Row, extras: Extras) -> Result<Row, Error> {
        if !self.waits.is_durable() {
            self.state().history.keep(row.clone());
            return Ok(row);
        }
        let run = self.clone();
        let storing = async move {
            run.store_earlier().await?;
            run.link.own_call(run.store.add(&mut row, extras).await)?;
            run.state().history.on_stored(None, row.number);
            Ok(row)
        };
        self.complete(storing).await
    }

    /// A durable run stores the answers and results that only its snapshot or its memory has.
    pub async fn flush(self: &Arc<Self>) -> Result<(), Error> {
        if !self.waits.is_durable() || !self.state().history.has_unstored() {
            return Ok(());
        }
        let run = self.clone();
        self.complete(async move { run.store_earlier().await }).await
    }

    async fn store_earlier(&self) -> Result<(), Error> {
        loop {
            let Some((index, mut row)) = self.state().history.take_unstored() else { return Ok(()) };
            Box::pin(self.store.add(&mut row, Extras::default())).await?;
            self.state().history.on_stored(Some(index), row.number);
        }
    }

    /// Do this work to its end, also if the function drops the future of its call.
    async fn complete<T: Send + 'static>(
        &self, future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let work = self.waits.work();
        let completing = tokio::spawn(async move { (future.await, work) });
        completing.await.map_err(|_| Error::canceled("the runtime has ended"))?.0
    }

    /// See `RunningTask::save`.
    pub async fn save(self: &Arc<Self>, value: Value) -> Result<(), Error> {
        if self.id.is_empty() {
            self.state().snapshot.value = value;
            return Ok(());
        }
        let _work = self.waits.enter().await?;
        self.flush().await?;
        let sends = send_items(&self.take_sends());
        let (floor, snapshot) = {
            let state = self.state();
            let (floor, first) = (state.history.floor_for_snapshot(), state.snapshot.has_message.then(|| self.link.first()));
            (floor, stored_snapshot(&value, &state.history, first, Occasion::Save { floor }))
        };
        if !self.is_collecting {
            self.link.update(json!({"snapshot": snapshot, "sends": sends})).await?;
        }
        let mut state = self.state();
        state.snapshot.value = value;
        state.history.on_saved(floor);
        state.history.rows.iter_mut().filter(|row| row.question.is_some()).for_each(|row| row.is_saved |= row.is_used);
        Ok(())
    }

    // --- The end ----------------------------------------------------------------------------------------------------

    /// Run the function until it ends. `None` means that only waits have remained, and that its future is dropped.
    pub async fn execute<T>(
        self: &Arc<Self>, function: impl Future<Output = Result<T, Failure>>,
    ) -> Option<Result<T, Failure>> {
        let _closing = Closing(&self.waits);
        let mut ending = pin!(self.end_when_idle());
        let result = either(function, &mut ending).await?;
        let is_durable = self.waits.is_durable();
        let limit = match &result {
            Err(failure) if is_durable && self.needs_running_steps(failure) => FINISH,
            _ => Duration::ZERO,
        };
        either(self.waits.finish(limit), ending).await?;
        if is_durable && result.is_ok() && !self.is_collecting {
            let count = self.state().history.unused(ANSWER).count();
            if count > 0 {
                warn!("a task ends without using {count} of its answers: its questions have changed");
            }
        }
        Some(result)
    }

    /// Whether the next attempt or the clean-up reads the results of the steps that still run.
    fn needs_running_steps(&self, failure: &Failure) -> bool {
        !self.ends_task(failure) || self.state().has_cleanup
    }

    /// Whether the error of a function is `TaskFailed`, or contains it.
    pub fn ends_task(&self, failure: &Failure) -> bool {
        matches!(caught(self.link.head().is_some(), || verdict(&**failure)), Ok((Some(Error::TaskFailed { .. }), _)))
    }

    async fn end_when_idle(self: &Arc<Self>) {
        loop {
            let waits = self.waits.begin_end(self.link.client().core.linger, || Box::pin(self.is_in_a_hurry())).await;
            if self.is_collecting {
                return;
            }
            match Box::pin(self.hand_over(&waits)).await {
                Ok(()) => return self.link.stop(Stopped::Suspended),
                Err(refusal) => self.waits.on_refused(&refusal),
            }
        }
    }

    async fn is_in_a_hurry(&self) -> bool {
        if self.is_collecting {
            return self.state().history.unused(CLEANUP).next().is_none();
        }
        self.link.read_queue().await.is_ok_and(|queue| queue["backlog"] == true) // the end of the run reports an error
    }

    /// Give the task back to the broker, with what it waits for. Of several questions, the next runs ask the others.
    async fn hand_over(self: &Arc<Self>, waits: &[Wait]) -> Result<(), Error> {
        self.flush().await?;
        self.link.flush_output().await;
        let (asked, sends) = (waits.iter().find_map(|wait| wait.question.as_deref()), self.take_sends());
        let mut fields = json!({"sends": send_items(&sends)});
        if self.waits.is_durable() {
            let rows = sends.iter().filter_map(Outgoing::row).map(|row| self.store.item(&row));
            fields["steps"] = json!(Some(rows.collect::<Result<Vec<_>, _>>()?).filter(|rows| !rows.is_empty()));
            fields["wait"] = wait_fields(waits, asked.is_some());
        }
        {
            let State { snapshot, history, .. } = &*self.state();
            if let Some(asked) = asked {
                fields["state"] = "input-required".into();
                (fields["event"], fields["ask"]) = (json!(asked.row.question), asked.rules.clone());
                fields["snapshot"] =
                    stored_snapshot(&snapshot.value, history, Some(self.link.first()), Occasion::Question(asked));
            } else if snapshot.is_record {
                // The next run gets the first message, and no answer.
                fields["snapshot"] = stored_snapshot(&snapshot.value, history, None, Occasion::Wait);
            }
        }
        self.link.update(fields).await.inspect_err(|_| drop(self.state().sends.splice(..0, sends)))
    }
}

/// The snapshot can have answers that are rows too: the previous run has stored them, and has not written it again.
async fn load_state(link: &Link, store: &mut StepStore) -> Result<State, Error> {
    let mut snapshot = load_snapshot(link).await?;
    let mut rows = if snapshot.has_rows { store.load().await? } else { Vec::new() };
    let known: HashSet<i64> = rows.iter().filter(|row| row.kind == ANSWER).map(|row| row.reference).collect();
    rows.extend(take(&mut snapshot.answers).into_iter().filter(|row| !known.contains(&row.reference)));
    Ok(State { history: History::new(rows, snapshot.floor, &link.first().sealed_id), snapshot, ..State::default() })
}
