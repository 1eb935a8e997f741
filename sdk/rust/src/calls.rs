//! One call of a step, a sleep, a signal, a question, a subtask or a clean-up: as the function awaits it, and as it does its work.
//!
//! The work of a step is a part of the future of its call. All other work is spawned, because a function can stop polling a call
//! for a long time, for example in a loop with `select!`. dispatcher.rs decides when work begins, and when outcomes arrive.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::SystemTime;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::dispatcher::{Prepare, Slot, Start};
use crate::errors::Error;
use crate::replay::calls::{Call, CallId, Difference};
use crate::replay::journal::Record;
use crate::rows::{CALLS, Row, SLEEP, STEP, digest};
use crate::run::Run;
use crate::scope::Scope;
use crate::sealing::{stored_name, without_content};
use crate::step_store::{Extras, result_in};
use crate::steps::Pending;
use crate::waits::{QUESTION_MAX, Wait, run_has_ended};
use crate::wire::time_ms;

const SCOPE_DIGITS: usize = 12; // JSON keeps such a number exactly in every language

impl Scope {
    /// Describe a call that the function makes now.
    pub fn call(&self, kind: &str, name: &str, input: &[u8]) -> Call {
        let mut call = Call::default();
        (call.began.kind, call.began.scope) = (kind.into(), self.number_for(&self.path));
        call.path.clone_from(&self.path);
        call.outer_scopes.clone_from(&self.outer_scopes);
        call.origin.had_other_futures = self.run.waker.previous_future_count() > 1;
        call.origin.parent_scope = self.parent_path.as_ref().map(|path| self.number_for(path));
        self.run.state().branches.describe(&mut call);
        self.renamed(call, name, input)
    }

    /// Returns the call with its name and input, if the client learns its name and input only
    /// later.
    pub fn renamed(&self, mut call: Call, name: &str, input: &[u8]) -> Call {
        let secret = self.run.secret();
        call.began.name = stored_name(secret, name);
        call.input = digest(&[secret, &self.path].concat(), input);
        call.origin.is_blind = input.is_empty();
        if !self.path.is_empty() {
            call.plain = digest(secret, input);
        }
        call
    }

    /// The number of the scope with this path. It is 0 only for the empty one.
    pub fn number_for(&self, path: &str) -> i64 {
        if path.is_empty() {
            return 0;
        }
        let digits = &digest(self.run.secret(), path.as_bytes())[..SCOPE_DIGITS];
        i64::from_str_radix(digits, 16).unwrap_or_default() + 1
    }
}

/// A call as the function has it. Dropping it before its outcome cancels it.
pub(crate) struct OpenCall {
    run: Arc<Run>,
    pub id: CallId,
    outcome: Option<oneshot::Receiver<Result<Value, Error>>>,
}

/// What a call has returned.
pub(crate) struct Outcome {
    pub value: Value,
    /// `None` for a step that stores no row.
    pub call: Option<CallId>,
    /// An earlier run has done its work.
    pub is_replayed: bool,
}

impl Outcome {
    /// The call of the outcome, if an earlier run has accepted the value.
    pub fn replayed(&self) -> Option<CallId> {
        self.call.filter(|_| self.is_replayed)
    }
}

impl Run {
    pub fn open(
        self: &Arc<Self>,
        mut call: Call,
        start: Start,
        prepare: Option<Prepare>,
    ) -> OpenCall {
        call.origin.follows_io = self.waker.follows_io();
        let (sender, outcome) = oneshot::channel();
        OpenCall {
            run: self.clone(),
            id: self.add_slot(call, Slot::new(start, prepare, sender, self.waits.work())),
            outcome: Some(outcome),
        }
    }

    /// Make a call. Unless the journal has its outcome, `work` calls `Execution::end` or returns an error.
    pub fn perform<F: Future<Output = Result<(), Error>> + Send + 'static>(
        self: &Arc<Self>,
        call: Call,
        prepare: Option<Prepare>,
        work: impl FnOnce(Arc<Execution>) -> F + Send + 'static,
    ) -> Pending<'static, Outcome> {
        Box::pin(self.open_with_work(call, prepare, work).outcome())
    }

    /// Opens a call with its work, for a caller that needs the id of the call.
    pub fn open_with_work<F: Future<Output = Result<(), Error>> + Send + 'static>(
        self: &Arc<Self>,
        call: Call,
        prepare: Option<Prepare>,
        work: impl FnOnce(Arc<Execution>) -> F + Send + 'static,
    ) -> OpenCall {
        let spawn = |call: Arc<Execution>| {
            tokio::spawn(async move {
                let result = work(call.clone()).await;
                call.on_worked(call.unless_key_is_missing(result).await);
            })
            .abort_handle()
        };
        self.open(call, Start::Spawn(Box::new(spawn)), prepare)
    }

    /// The result in the value of a row. See `does_not_fit` for `recorded`.
    pub async fn decode<T: DeserializeOwned>(
        self: &Arc<Self>,
        value: Value,
        recorded: Option<CallId>,
        problem: &str,
    ) -> Result<T, Error> {
        let failure = match without_content(result_in(value).decode(), self.link.head().is_some()) {
            Ok(result) => return Ok(result),
            Err(failure) => failure,
        };
        Err(self
            .does_not_fit(recorded, format!("{problem}: {}", failure.text()))
            .await)
    }

    /// The program cannot decode a value. That of a `recorded` call pauses the task until a release
    /// can. Any other one ends the task, because another attempt would get it too.
    pub async fn does_not_fit(&self, recorded: Option<CallId>, reason: String) -> Error {
        let Some(call) = recorded else {
            return self.link.raised.noted(Error::task_failed(reason));
        };
        self.change(|state| {
            let mismatch = Difference::Type
                .between(state.machine.record(call), state.machine.calls.get(&call));
            state
                .paused
                .get_or_insert(mismatch.because(self.public_text(&reason)));
        });
        self.halt().await
    }
}

impl OpenCall {
    /// Wait for the dispatcher, and tell it whether the function itself polls this call.
    pub async fn receive<T>(&self, mut receiver: oneshot::Receiver<T>) -> Option<T> {
        let received = poll_fn(|context| {
            let is_direct = self.run.waker.is(context.waker());
            self.run
                .state()
                .dispatcher
                .slots
                .entry(self.id)
                .and_modify(|slot| slot.is_direct = is_direct);
            Pin::new(&mut receiver).poll(context)
        });
        received.await.ok()
    }

    pub async fn outcome(mut self) -> Result<Outcome, Error> {
        let receiver = self.outcome.take().ok_or_else(run_has_ended)?;
        let result = self.receive(receiver).await.ok_or_else(run_has_ended)?;
        // `select!` polls in random order. If several outcomes have waited for it, the oldest one must win.
        let earlier = self
            .run
            .state()
            .dispatcher
            .delivered
            .iter()
            .position(|call| *call == self.id);
        for _ in 0..earlier.unwrap_or_default() {
            yield_now().await;
        }
        self.run.waker.on_recorded_wake();
        let is_executed = self
            .run
            .change(|state| state.on_received(self.id, result.as_ref().err()));
        if result.is_err() && self.run.stop_if_key_is_missing() {
            return Err(self.run.halt().await);
        }
        Ok(Outcome {
            value: result?,
            call: Some(self.id),
            is_replayed: !is_executed,
        })
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        drop(self.run.change(|state| state.on_dropped(self.id)));
    }
}

/// The work of a call that has no outcome yet.
pub(crate) struct Execution {
    pub run: Arc<Run>,
    pub id: CallId,
    /// The record of the call, as earlier runs have left it. Rows have its key, which a changed
    /// input does not change.
    pub record: Record,
}

impl Execution {
    pub fn row(&self, kind: &str) -> Row {
        self.record.began.row(kind)
    }

    /// When a wait began: at its row of this kind if an earlier run has stored one, or else now.
    pub fn wait_start(&self, kind: &str) -> SystemTime {
        match self.record.row_of(kind) {
            Some(row) if row.time_ms != 0 => time_ms(&row.time_ms.into()),
            _ => SystemTime::now(),
        }
    }

    /// The result of the work. This does not return if a signal or a subtask lacks a key.
    async fn unless_key_is_missing(&self, result: Result<(), Error>) -> Result<(), Error> {
        if let Err(failure) = &result
            && self.record.began.kind != STEP
        {
            self.run.note_missing_key(failure);
            if self.run.stop_if_key_is_missing() {
                return self.begin_new_work().await;
            }
        }
        result
    }

    /// An error of the work is the outcome of the call.
    pub fn on_worked(&self, result: Result<(), Error>) {
        if let Err(failure) = result
            && !self.run.link.is_stopped()
            && !self.run.waits.is_over()
        {
            self.end_with_error(failure, Row::new(CALLS, CALLS), Extras::default());
        }
    }

    /// This does not return if the run may do nothing new.
    pub async fn begin_new_work(&self) -> Result<(), Error> {
        if self.run.is_dry || self.run.state().paused.is_some() {
            return self.wait(Wait::default(), std::future::pending()).await;
        }
        if [STEP, SLEEP].contains(&&*self.record.began.kind) {
            self.yield_to_question().await?;
        }
        self.run.waits.enter().await.map(drop)
    }

    /// A question and its answer pass only between runs, so a busy branch must let the run end.
    async fn yield_to_question(&self) -> Result<(), Error> {
        let age = self.run.waits.question_age();
        if age <= QUESTION_MAX || self.run.link.head().is_some() || !self.run.store.has_journal() {
            return Ok(());
        }
        let pause = async {
            sleep(age).await;
            Ok(())
        };
        let wait = Wait {
            until_ms: self.run.store.now_ms(),
            name: self.record.began.name.clone(),
            ..Wait::default()
        };
        Box::pin(self.wait(wait, pause)).await
    }

    /// Whether the call keeps its run from ending.
    pub fn set_working(&self, is_working: bool) {
        let work = is_working.then(|| self.run.waits.work());
        self.run
            .state()
            .dispatcher
            .slots
            .entry(self.id)
            .and_modify(|slot| slot.work = work);
    }

    /// The run can end meanwhile.
    pub async fn wait<T>(
        &self,
        wait: Wait,
        outcome: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.stop_looking();
        let waiting = async {
            self.set_working(false);
            let result = outcome.await;
            self.set_working(true);
            result
        };
        self.run.waits.wait(wait, waiting).await
    }

    /// The wait has not ended yet, so it holds up no other one.
    pub fn stop_looking(&self) {
        self.run
            .change(|state| state.dispatcher.stop_waiting(self.id));
    }

    /// Return when all waits that have ended before this one have their outcomes. These may cancel it.
    pub async fn in_turn(&self, ended_ms: i64) -> Result<(), Error> {
        let (sender, turn) = oneshot::channel();
        self.run.change(|state| {
            state.dispatcher.stop_waiting(self.id);
            if state.dispatcher.slots.contains_key(&self.id) {
                state.dispatcher.ended.insert((ended_ms, self.id), sender);
            }
        });
        turn.await.map_err(|_| run_has_ended())
    }
}
