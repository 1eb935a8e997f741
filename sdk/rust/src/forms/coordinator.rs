//! Runs the items of a fan-out, up to a limit at a time, and records the order of completion.
//!
//! The *coordinator* makes one call `NAME:done` after another. The outcome of each is the positions
//! that have completed since the previous one, or the decision to stop. Items start, results are
//! handed out, and items are dropped only in reaction to such an outcome. So a replay does the same
//! at the same point of the journal. Each call begins as soon as the previous one has ended, and
//! not when an item ends. Otherwise it would follow the error of an item, count as a reaction, and
//! make the error final.
//!
//! The items, the coordinator and the *consumer* of the results are parts of one future, which
//! polls them in this order. So they need no wakers among themselves, and the run sees that a
//! fan-out waits for nothing but its calls.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll};

use serde::Deserialize;
use serde_json::{Value, json};

use super::decisions::Decision;
use super::fan_out::Function;
use super::gates::{OpenForm, OpenItem, close_gates};
use crate::calls::Execution;
use crate::errors::Error;
use crate::reference::corrupted;
use crate::replay::calls::CallId;
use crate::rows::{FAILURE, Row};
use crate::run::State;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::step_store::Extras;
use crate::steps::Pending;

/// What the coordinator hands to the consumer, and what it knows of the consumer.
pub(super) struct Results<R>(Mutex<Shared<R>>);

struct Shared<R> {
    /// What the function has returned, by position.
    returned: HashMap<usize, Result<R, Error>>,
    /// An outcome has named these positions, and the consumer has not taken them yet.
    completed: VecDeque<usize>,
    /// How the coordinator has ended.
    end: Option<Result<(), Error>>,
    consumer: Consumer,
}

#[derive(Clone, PartialEq)]
enum Consumer {
    Busy,
    /// The consumer waits for a position that no outcome has named yet.
    Waiting,
    Left(Result<(), Error>),
}

impl<R> Default for Results<R> {
    fn default() -> Self {
        Self(Mutex::new(Shared {
            returned: HashMap::new(),
            completed: VecDeque::new(),
            end: None,
            consumer: Consumer::Busy,
        }))
    }
}

impl<R> Results<R> {
    fn shared(&self) -> MutexGuard<'_, Shared<R>> {
        self.0.lock().unwrap()
    }

    /// The position and the result of the next completed item, or `None` after the last one.
    /// Results that are recorded as completed come first, also after an error.
    pub async fn next(&self) -> Result<Option<(usize, R)>, Error> {
        poll_fn(|_| {
            let mut shared = self.shared();
            let Some(&position) = shared.completed.front() else {
                shared.consumer = Consumer::Waiting;
                let end = shared.end.clone().map(|end| end.map(|()| None));
                return end.map_or(Poll::Pending, Poll::Ready);
            };
            shared.consumer = Consumer::Busy;
            // In a replay, code outside steps can lag behind the journal.
            let Some(result) = shared.returned.remove(&position) else {
                return Poll::Pending;
            };
            shared.completed.pop_front();
            Poll::Ready(result.map(|result| Some((position, result))))
        })
        .await
    }

    fn consumer(&self) -> Consumer {
        self.shared().consumer.clone()
    }

    fn has_left(&self) -> bool {
        matches!(self.shared().consumer, Consumer::Left(_))
    }

    fn failure_of(&self, position: usize) -> Option<Error> {
        self.shared()
            .returned
            .get(&position)?
            .as_ref()
            .err()
            .cloned()
    }
}

/// The outcome of a call `NAME:done`.
#[derive(Clone)]
enum Choice {
    Completed(Vec<usize>),
    ItemFailed(usize),
    LoopFailed,
    LoopLeft,
}

impl Choice {
    fn record(&self, call: &Execution) {
        let (item, error) = match self {
            Self::Completed(positions) => return call.end_with_result(json!(positions)),
            Self::LoopLeft => return call.end_with_result(json!([])),
            Self::ItemFailed(position) => (json!(position), format!("item {position} has failed")),
            Self::LoopFailed => (Value::Null, "the loop has failed".into()),
        };
        let failure = Error::step_failed(&error);
        let row = Row {
            value: json!({"item": item}),
            error,
            ..call.row(FAILURE)
        };
        call.end(Some(row), Extras::default(), Some(failure));
    }

    /// The inverse, for the value of the row.
    fn recorded_in(value: &Value) -> Result<Self, Error> {
        if let Some(item) = value.get("item") {
            let position = item.as_u64().map(|position| position as usize);
            return Ok(position.map_or(Self::LoopFailed, Self::ItemFailed));
        }
        match Vec::deserialize(&value["result"]) {
            Ok(positions) if positions.is_empty() => Ok(Self::LoopLeft),
            Ok(positions) => Ok(Self::Completed(positions)),
            Err(_) => Err(corrupted("a row of a fan-out has an unknown form")),
        }
    }
}

/// One fan-out in one run.
pub(super) struct Coordinator<'a, 'r, I, R> {
    /// The scope for the coordinator's own calls.
    pub scope: Scope,
    pub id: String,
    pub done_name: String,
    pub limit: usize,
    pub unstarted: VecDeque<(usize, I)>,
    pub function: Function<'a, I, R>,
    /// The items whose function has not returned.
    pub running: BTreeMap<usize, Pending<'a, R>>,
    /// The items that have started, and that no outcome has named yet. This follows `running`, so
    /// that the items are dropped before their gates let their steps pass.
    pub open: BTreeMap<usize, OpenItem>,
    /// The open items whose function has returned, in this order.
    pub ended: Vec<usize>,
    pub results: &'r Results<R>,
    pub form: OpenForm,
}

impl<'a, I, R: 'a> Coordinator<'a, '_, I, R> {
    /// Run the items beside the consumer of their results. None of them outlasts this call.
    pub async fn run_beside(
        mut self,
        consumer: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let results = self.results;
        let mut consumer = pin!(consumer);
        let mut coordinating = pin!(async {
            let end = self.coordinate().await;
            results.shared().end = Some(end.clone());
            self.until(|this| this.results.has_left() && !this.has_lagging_item())
                .await;
            end
        });
        let end = poll_fn(|context| {
            loop {
                if let Poll::Ready(end) = coordinating.as_mut().poll(context) {
                    return Poll::Ready(end);
                }
                let earlier = results.consumer();
                if !results.has_left()
                    && let Poll::Ready(result) = consumer.as_mut().poll(context)
                {
                    results.shared().consumer = Consumer::Left(result);
                }
                if results.consumer() == earlier {
                    return Poll::Pending;
                }
            }
        })
        .await;
        match results.consumer() {
            Consumer::Left(Err(failure)) => Err(failure),
            _ => end,
        }
    }

    /// Whether an item is still running although an outcome has named it, as it can in a replay.
    fn has_lagging_item(&self) -> bool {
        let is_completed = |position| !self.open.contains_key(position);
        self.running.keys().any(is_completed)
    }

    /// Run the items until all have completed, or the fan-out stops.
    async fn coordinate(&mut self) -> Result<(), Error> {
        let earlier_errors = self.scope.run.state().dispatcher.failed.len();
        let mut number = 0;
        while !(self.unstarted.is_empty() && self.open.is_empty()) {
            while self.open.len() < self.limit
                && let Some((position, item)) = self.unstarted.pop_front()
            {
                self.start_item(position, item);
            }
            number += 1;
            let (choice, call) = self.decide(number).await?;
            if let Choice::Completed(positions) = choice {
                self.on_completed(positions);
            } else if self.stop_if_confirmed(&choice).await {
                return self.on_stopped(&choice, call, earlier_errors);
            }
        }
        Ok(())
    }

    fn start_item(&mut self, position: usize, item: I) {
        let mut scope = self.form.scope.branch(&format!("{}.{position}", self.id));
        self.open.insert(position, OpenItem::new(&mut scope));
        let task = RunningTask::new(scope.clone());
        let future = scope.clone().during(|| (self.function)(task, item));
        self.running
            .insert(position, Box::pin(scope.around(future)));
    }

    /// Get the next choice from the journal, or else make and record it.
    async fn decide(&mut self, number: usize) -> Result<(Choice, Option<CallId>), Error> {
        if !self.scope.can_record() {
            return Ok((self.choose().await, None));
        }
        let mut decision = Decision::open(&self.scope, &self.done_name, Some(&number.to_string()));
        let mut own_choice = None;
        if let Some(execution) = self.beside_items(decision.execution()).await? {
            // The run expects that each open call holds the waker of the function.
            let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            let choice = self.choose().await;
            drop(waker);
            let _work = execution.run.waits.enter().await?;
            own_choice.insert(choice).record(&execution);
        }
        let call = decision.call.id;
        let choice = match (self.beside_items(decision.call.outcome()).await, own_choice) {
            (Ok(outcome), _) => Choice::recorded_in(&outcome.value)?,
            (Err(Error::StepFailed(_)), Some(own_failure)) => own_failure,
            (Err(failure), _) => return Err(failure),
        };
        Ok((choice, Some(call)))
    }

    async fn choose(&mut self) -> Choice {
        self.until(|this| !this.ended.is_empty() || this.results.has_left())
            .await;
        let has_failed = |position: &usize| self.results.failure_of(*position).is_some();
        let stop = match (
            self.results.consumer(),
            self.ended.iter().copied().find(has_failed),
        ) {
            (Consumer::Left(Ok(())), _) => Choice::LoopLeft,
            (Consumer::Left(Err(_)), _) => Choice::LoopFailed,
            (_, Some(position)) => Choice::ItemFailed(position),
            (_, None) => return Choice::Completed(self.ended.clone()),
        };
        // The results of running steps must precede the stop in the journal, or they would be lost.
        self.close_open_items().await;
        stop
    }

    fn on_completed(&mut self, positions: Vec<usize>) {
        for position in &positions {
            self.open.remove(position);
        }
        self.ended
            .retain(|position| self.open.contains_key(position));
        let mut shared = self.results.shared();
        shared.completed.extend(positions);
        if shared.consumer == Consumer::Waiting {
            shared.consumer = Consumer::Busy;
        }
    }

    /// Stop once the recorded cause has occurred: the item fails, or the consumer leaves.
    ///
    /// In a replay, the cause can stay away, because it was a passing error outside steps. That
    /// shows when the item succeeds, or when the consumer needs a further result. The fan-out then
    /// continues, and this returns false.
    async fn stop_if_confirmed(&mut self, stop: &Choice) -> bool {
        let is_settled = |this: &Self| match stop {
            Choice::ItemFailed(position) => this.ended.contains(position),
            _ => this.results.consumer() == Consumer::Waiting,
        };
        self.until(|this| this.results.has_left() || is_settled(this))
            .await;
        if !self.results.has_left() && self.cause_of(stop).is_none() {
            return false;
        }
        self.close_open_items().await;
        self.running
            .retain(|position, _| !self.open.contains_key(position));
        true
    }

    /// The error that has stopped the fan-out, if there is one in this run.
    fn cause_of(&self, stop: &Choice) -> Option<Error> {
        match (stop, self.results.consumer()) {
            (Choice::ItemFailed(position), _) => self.results.failure_of(*position),
            (_, Consumer::Left(result)) => result.err(),
            _ => None,
        }
    }

    /// Handles the recorded stop of the fan-out. If the cause ends the attempt, the recorded stop
    /// is void with it, and the items continue.
    fn on_stopped(
        &self,
        stop: &Choice,
        call: Option<CallId>,
        earlier_errors: usize,
    ) -> Result<(), Error> {
        let Some(cause) = self.cause_of(stop) else {
            return Ok(());
        };
        if let Some(call) = call {
            let mut state = self.scope.run.state();
            let joined = self.errors_behind(&cause, &state, earlier_errors);
            if let Some(decision) = state.machine.calls.get_mut(&call) {
                decision.joined = joined;
            }
            state.dispatcher.failed.push((call, cause.clone()));
        }
        Err(cause)
    }

    /// The failed calls for which the stop stands: those of all items, and the cause in the loop.
    ///
    /// A refund after the fan-out follows the stop, and not the failed payment. It must still make
    /// the payment's error final, or the next attempt would pay again. The run has received
    /// `earlier_errors` errors before the fan-out began.
    fn errors_behind(&self, cause: &Error, state: &State, earlier_errors: usize) -> Vec<CallId> {
        let loop_path = &self.form.scope.path;
        let item_prefix = format!("{loop_path}{}.", self.id);
        let cause_text = cause.to_string();
        let is_behind = |(id, error): &&(CallId, Error)| {
            state.machine.calls.get(id).is_some_and(|call| {
                let is_in_loop = self.results.has_left() && call.path.starts_with(loop_path);
                call.path.starts_with(&item_prefix)
                    || (is_in_loop && cause_text.contains(&error.to_string()))
            })
        };
        let errors = state.dispatcher.failed.iter().skip(earlier_errors);
        errors.filter(is_behind).map(|(id, _)| *id).collect()
    }

    async fn close_open_items(&mut self) {
        let gates = self.open.values().map(|item| item.gate.clone()).collect();
        self.beside_items(close_gates(gates)).await;
    }

    // --- Polling ---------------------------------------------------------------------------------

    fn poll_items(&mut self, context: &mut Context<'_>) {
        self.running.retain(|position, item| {
            let Poll::Ready(result) = item.as_mut().poll(context) else {
                return true;
            };
            self.results.shared().returned.insert(*position, result);
            if self.open.contains_key(position) {
                self.ended.push(*position);
            }
            false
        });
    }

    async fn beside_items<F: Future>(&mut self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            self.poll_items(context);
            future.as_mut().poll(context)
        })
        .await
    }

    /// Run the items until a condition holds that only they or the consumer can change.
    async fn until(&mut self, condition: impl Fn(&Self) -> bool) {
        poll_fn(|context| {
            self.poll_items(context);
            if condition(self) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}
