//! Runs one step: it returns the stored result, or calls the function of the step and stores its result.
//!
//! | the function of the step | row | then |
//! | --- | --- | --- |
//! | returns a value | step | the caller gets the value, as JSON makes it |
//! | returns `TaskFailed` | failure | the caller gets it, also in later runs |
//! | returns `RetryLater` | | the caller gets it |
//! | returns another error, or panics | failure | with `attempts`: a pause and the next try, and after the last one `TaskFailed`. Without: the caller gets the error, also in a replay, unless it has ended the attempt |

use std::future::pending;
use std::mem::take;
use std::panic::Location;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::arguments::{argument_digests, count_values};
use crate::calls::{Execution, OpenCall, Outcome};
use crate::dispatcher::Start;
use crate::errors::{Error, Failure, verdict};
use crate::forms::gates::{Gate, pass_gates};
use crate::message::Json;
use crate::panics::{Panic, caught, without_panic};
use crate::replay::calls::{Call, CallId};
use crate::retry::either;
use crate::rows::{FAILURE, LAST_TRY, Row, STEP, check_name, digest, field_names, input_json};
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::scope::{Scope, StepKeys, StepScope};
use crate::sends::{Outgoing, send_items};
use crate::spans::{Context, Span};
use crate::step_results::{Encode, step_value};
use crate::step_store::Extras;
use crate::waits::{Wait, run_has_ended};
use crate::wire::{list, milliseconds, short_reason};

const NESTED_KEYS: &str = "nested_keys"; // in the value of a failure
pub(crate) const RETRY_DELAYS_S: [u64; 6] = [1, 2, 5, 10, 30, 60]; // those of the attempts of an agent

pub(crate) type Pending<'a, T, E = Error> = Pin<Box<dyn Future<Output = Result<T, E>> + Send + 'a>>;

/// One call of `step` or `on_abort`, as the program has written it.
pub(crate) struct Plan<'a> {
    pub name: String,
    pub input: Vec<u8>,
    /// The input, if there is one.
    value: Option<Value>,
    site: &'static Location<'static>,
    /// Gets whether the task is sealed, and returns the value of the row.
    function: Box<dyn FnMut(bool) -> Pending<'a, Value, Failure> + Send + 'a>,
    attempts: Option<usize>,
    delays: Option<Vec<Duration>>,
    timeout: Option<Duration>,
    problem: Option<Error>, // of an option
}

impl<'a> Plan<'a> {
    #[track_caller]
    pub fn new<F, T, E>(
        name: &str,
        mut function: impl FnMut() -> F + Send + 'a,
        encode: Encode<T>,
    ) -> Self
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
        T: Serialize + 'a,
        E: Into<Failure>,
    {
        let function = Box::new(move |is_sealed| {
            let future = function();
            Box::pin(async move { Ok(encode(&future.await.map_err(Into::into)?, is_sealed)) })
                as Pending<'a, Value, Failure>
        });
        Self {
            name: name.into(),
            input: Vec::new(),
            value: None,
            site: Location::caller(),
            function,
            attempts: None,
            delays: None,
            timeout: None,
            problem: None,
        }
    }

    pub fn call(&self, scope: &Scope, kind: &str) -> Call {
        let mut call = scope.call(kind, &self.name, &self.input);
        let secret = scope.run.secret();
        if let Some(input) = &self.value {
            let fields = Vec::from_iter(field_names(input)).join(",");
            call.began.shape = digest(secret, fields.as_bytes());
            call.args = argument_digests(secret, "input", input);
            call.value_count = count_values(input);
        }
        call.unseen = self.value.is_none() && kind == STEP;
        if secret.is_empty() {
            call.site = format!("{}:{}", self.site.file(), self.site.line());
        }
        call
    }

    /// INVALID_REQUEST for a wrong name or option.
    pub fn check(&self, call: &str) -> Result<(), Error> {
        check_name(&self.name, call)?;
        match (self.attempts, &self.delays) {
            (Some(0), _) => Err(Error::invalid_request(
                "`attempts` of a step must be at least 1",
            )),
            (None, Some(_)) => Err(Error::invalid_request(
                "`retry_delay` of a step needs `attempts`",
            )),
            _ => self.problem.clone().map_or(Ok(()), Err),
        }
    }

    /// The pause after so many failed tries.
    fn delay(&self, failures: usize) -> Duration {
        let usual = RETRY_DELAYS_S.map(Duration::from_secs);
        let delays = self.delays.as_deref().unwrap_or(&usual);
        delays
            .get(failures - 1)
            .or(delays.last())
            .copied()
            .unwrap_or_default()
    }
}

/// A step with options: [`RunningTask::step`], [`RunningTask::typed_step`] and
/// [`RunningTask::on_abort`].
#[must_use = "a call does nothing until it is awaited"]
pub struct Step<'a, T, E = Error> {
    pub(crate) scope: Scope,
    pub(crate) plan: Plan<'a>,
    pub(crate) begin: fn(Scope, Plan<'a>) -> Pending<'a, T, E>,
}

impl<T, E> Step<'_, T, E> {
    /// Tells steps with the same name apart, for example those of concurrent branches.
    ///
    /// If a part of the input differs in a replay, such as a token, another part must show that it
    /// is the same step. Otherwise the task pauses. A stored step never runs again.
    pub fn input(mut self, input: &(impl Serialize + ?Sized)) -> Self {
        match Json::named(input, "input") {
            Ok(input) => {
                self.plan.input = input_json(&input.0);
                self.plan.value = Some(input.0);
            }
            Err(failure) => self.plan.problem = Some(failure),
        }
        self
    }

    /// The number of all tries, also those of earlier runs. After the last one, the error is `TaskFailed`.
    pub fn attempts(mut self, attempts: usize) -> Self {
        self.plan.attempts = Some(attempts);
        self
    }

    /// The pause before the second try, the third, and so on: 1, 2, 5, 10, 30 and 60 s. The last one applies to all later tries.
    pub fn retry_delay(mut self, delays: impl IntoIterator<Item = Duration>) -> Self {
        self.plan.delays = Some(delays.into_iter().collect());
        self
    }

    /// The time limit of each try.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.plan.timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
        self
    }
}

impl<'a, T, E> IntoFuture for Step<'a, T, E> {
    type Output = Result<T, E>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<T, E>> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        (self.begin)(self.scope, self.plan)
    }
}

impl RunningTask {
    /// Call a function, and store its result for all later runs: `let draft = task.step("draft", || write(&topic)).await?;`
    ///
    /// The result is anything that JSON can represent. An error that is not one of this client becomes [`Error::StepFailed`].
    /// [`typed_step`](Self::typed_step) keeps its type. An inline step uses [`ok`](crate::ok).
    /// Steps with the same name and [`input`](Step::input) get their results in the order of their calls.
    #[track_caller]
    pub fn step<'a, T, E, F>(
        &self,
        name: &str,
        function: impl FnMut() -> F + Send + 'a,
    ) -> Step<'a, T>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
        T: Serialize + DeserializeOwned + 'a,
        E: Into<Failure>,
    {
        Step {
            scope: self.scope(),
            plan: Plan::new(name, function, step_value),
            begin: begin_typed,
        }
    }

    /// Names the running step for other systems, as their idempotency key: the same text in each try and each run.
    pub fn step_key(&self) -> Result<String, Error> {
        let outside =
            || Error::invalid_request("only the function of a step of a task has a `step_key`");
        self.link().own_call(
            self.scope()
                .keys
                .map(|keys| keys.own.clone())
                .ok_or_else(outside),
        )
    }
}

fn begin_typed<'a, T: DeserializeOwned + 'a>(scope: Scope, plan: Plan<'a>) -> Pending<'a, T> {
    let (name, run) = (plan.name.clone(), scope.run.clone());
    let outcome = begin_step(scope, plan);
    Box::pin(async move { run.step_result(&name, outcome.await?).await })
}

/// This is not `async`, so that steps that run at the same time are counted in the order of their calls.
pub(crate) fn begin_step(scope: Scope, plan: Plan<'_>) -> Pending<'_, Outcome> {
    open_step(scope, plan).1
}

/// Opens a step, and also returns the id of the call if the step stores rows.
pub(crate) fn open_step(scope: Scope, plan: Plan<'_>) -> (Option<CallId>, Pending<'_, Outcome>) {
    let (run, parent) = (scope.run.clone(), scope.trace());
    if let Err(failure) = run.link.own_call(plan.check("step")) {
        return (None, Box::pin(async { Err(failure) }));
    }
    if run.id.is_empty() || scope.step.is_some() {
        let keys = scope
            .keys
            .as_ref()
            .map(|outer| outer.nested(&plan.name, &plan.input));
        let tries = Tries {
            run,
            plan,
            parent,
            shares_key: false,
            gates: Vec::new(),
        };
        return (None, Box::pin(tries.without_rows(Scope { keys, ..scope })));
    }
    run.waits.become_durable();
    let (wake, start) = oneshot::channel();
    let call = run.open(plan.call(&scope, STEP), Start::Wake(wake), None);
    let shares_key = run.state().snapshot.has_shared_keys;
    let tries = Tries {
        run,
        plan,
        parent,
        shares_key,
        gates: scope.gates,
    };
    (Some(call.id), Box::pin(tries.result(call, start)))
}

/// The tries of one step in one run.
struct Tries<'a> {
    run: Arc<Run>,
    plan: Plan<'a>,
    parent: Context, // of the span of each try
    shares_key: bool,
    gates: Vec<Arc<Gate>>,
}

/// Withdraws the output of a try that has no result, also if the function drops its future.
struct Withdrawing<'a>(&'a Run, &'a StepScope);

impl Drop for Withdrawing<'_> {
    fn drop(&mut self) {
        self.0.link.withdraw(&self.1.output);
    }
}

impl Tries<'_> {
    async fn result(
        mut self,
        call: OpenCall,
        start: oneshot::Receiver<Arc<Execution>>,
    ) -> Result<Outcome, Error> {
        if let Some(execution) = call.receive(start).await {
            execution.set_working(true);
            execution.on_worked(self.until_ended(&execution).await);
        }
        let outcome = call.outcome().await?;
        if outcome.is_replayed && !self.run.is_dry {
            list(&outcome.value["parts"])
                .iter()
                .try_for_each(|part| self.run.link.emit(part.clone(), []))?;
        }
        Ok(outcome)
    }

    async fn until_ended(&mut self, call: &Arc<Execution>) -> Result<(), Error> {
        if let Some(first) = call.record.row_of(FAILURE) {
            self.shares_key = call.run.store.value(first).await?[NESTED_KEYS] != true;
        }
        let failures = Vec::from_iter(
            call.record
                .rows
                .iter()
                .filter(|row| row.kind == FAILURE && row.number > call.run.store.retried_at),
        );
        let (mut count, mut next_try) = (
            failures.len(),
            Some(failures.last().map_or(0, |last| last.due_ms)),
        );
        while let Some(due_ms) = next_try {
            if due_ms != 0 {
                back_off(call.clone(), due_ms).await?;
            }
            if call.run.must_hand_over(&self.plan.name).await {
                call.run.state().is_released = true;
                return call.wait(Wait::default(), pending()).await;
            }
            call.begin_new_work().await?;
            let _admission = pass_gates(&self.gates, call).await?;
            let _work = call.run.waits.work(); // also after the end of the function, and before a pause
            count += 1;
            next_try = self.try_once(call, count).await?;
        }
        Ok(())
    }

    /// Call the function once, and store its row. Returns the time of the next try, if there is one.
    async fn try_once(&mut self, call: &Execution, number: usize) -> Result<Option<i64>, Error> {
        let (run, started) = (self.run.clone(), Instant::now());
        let step = Arc::new(StepScope {
            key: run.stable_key(&call.record.began),
            ..StepScope::default()
        });
        let keys = Some(StepKeys::new(step.key.clone(), self.shares_key));
        run.state()
            .writer
            .running
            .push((call.record.began.name.clone(), Arc::downgrade(&step)));
        let outcome = {
            let _withdrawing = Withdrawing(&run, &step);
            let scope = Scope {
                step: Some(step.clone()),
                keys,
                ..Scope::of(&run)
            };
            let mut calling = pin!(self.call_function(scope, number));
            let result = match either(&mut calling, run.clone().show_running()).await {
                Some(result) => result,
                None => calling.await,
            };
            result.map(|result| (result, step.output.take_parts()))
        };
        run.state()
            .writer
            .running
            .retain(|(_, each)| each.strong_count() > 0 && each.as_ptr() != Arc::as_ptr(&step));
        run.state()
            .longest_step
            .on_executed(&self.plan.name, started.elapsed());
        let extras = Extras {
            duration_ms: Some(milliseconds(started.elapsed())),
            ..Extras::default()
        };
        let (result, parts) = match outcome {
            Ok(outcome) => outcome,
            Err(failure) if matches!(failure, Error::RetryLater(_)) || run.link.is_stopped() => {
                return Err(failure);
            }
            Err(failure) if run.link.key_reason(&failure).is_some() => {
                run.note_missing_key(&failure);
                run.stop_if_key_is_missing();
                // The next try waits for the end of the run, which this try would hold up.
                return Ok(Some(0));
            }
            Err(failure) => return self.on_failure(call, number, failure, extras).await,
        };
        let mut row = Row {
            value: result,
            ..call.row(STEP)
        };
        if !parts.is_empty() {
            row.value["parts"] = parts.into();
        }
        let mut sends = take(&mut *step.sends.lock().unwrap());
        sends.iter_mut().for_each(Outgoing::record_span);
        let sends = send_items(&sends);
        call.end(Some(row), Extras { sends, ..extras }, None);
        Ok(None)
    }

    async fn on_failure(
        &mut self,
        call: &Execution,
        number: usize,
        failure: Error,
        extras: Extras,
    ) -> Result<Option<i64>, Error> {
        let mut row = call.row(FAILURE);
        row.error = if self.run.link.head().is_some() {
            failure.code()
        } else {
            short_reason(failure.text())
        }
        .into();
        row.value = json!({NESTED_KEYS: !self.shares_key});
        let failure = self.after_try(failure, number);
        if failure.is_final() {
            row.reference = LAST_TRY;
            row.value["reason"] = json!(short_reason(failure.text()));
            row.value["state"] = match &failure {
                Error::TaskFailed { state, .. } => json!(state),
                _ => json!("failed"),
            };
        } else if self.plan.attempts.is_some() {
            warn!(
                "try {number} of the step {} has failed: {}",
                row.name, row.error
            );
            let delay_ms = Some(milliseconds(self.plan.delay(number)) as i64);
            return call
                .write(row, Extras { delay_ms, ..extras })
                .await
                .map(Some);
        }
        call.end_with_error(failure, row, extras);
        Ok(None)
    }

    /// The failure of the last try ends the task.
    fn after_try(&self, failure: Error, number: usize) -> Error {
        let is_last = self
            .plan
            .attempts
            .is_some_and(|attempts| number >= attempts);
        if !is_last || failure.is_final() || matches!(failure, Error::RetryLater(_)) {
            return failure;
        }
        let reason = format!(
            "the step {} has failed in try {number}: {}",
            self.plan.name,
            failure.text()
        );
        self.run.link.raised.noted(failure.after_last_try(reason))
    }

    /// The step is inside another one, or there is no task.
    async fn without_rows(mut self, scope: Scope) -> Result<Outcome, Error> {
        let is_nested = scope.step.is_some();
        let link = &scope.run.link;
        let mut number = 0;
        loop {
            number += 1;
            let keys = scope.keys.as_deref().map(StepKeys::for_next_try);
            let scope = Scope {
                keys,
                ..scope.clone()
            };
            let failure = match self.call_function(scope, number).await {
                Ok(result) => {
                    return Ok(Outcome {
                        value: result,
                        call: None,
                        is_replayed: false,
                    });
                }
                Err(failure) if is_nested && link.key_reason(&failure).is_some() => {
                    return Err(failure); // The outer step stops the run.
                }
                Err(failure) => self.after_try(failure, number),
            };
            if self.plan.attempts.is_none()
                || failure.is_final()
                || matches!(failure, Error::RetryLater(_))
            {
                return Err(failure);
            }
            sleep(self.plan.delay(number)).await;
        }
    }

    /// One try, in its span.
    async fn call_function(&mut self, mut scope: Scope, number: usize) -> Result<Value, Error> {
        let name = self.run.link.head().is_none().then_some(&*self.plan.name);
        let span = Span::step(&self.parent, &self.run.id, name, number);
        scope.span = span.context.clone();
        let calling = span.context.clone().around(self.call_with_limit(scope));
        calling.await.inspect_err(|failure| span.fail(failure))
    }

    async fn call_with_limit(&mut self, scope: Scope) -> Result<Value, Error> {
        let (
            is_sealed,
            Plan {
                name,
                function,
                timeout: limit,
                ..
            },
        ) = (self.run.link.head().is_some(), &mut self.plan);
        let calling = scope.around(without_panic(
            async { function(is_sealed).await },
            is_sealed,
        ));
        let too_long = |limit: Duration| {
            Error::step_failed(format!(
                "the step {name} took longer than {} s",
                limit.as_secs_f64()
            ))
        };
        let result = match *limit {
            Some(limit) => timeout(limit, calling).await.map_err(|_| too_long(limit))?,
            None => calling.await,
        };
        result.map_err(|failure| step_error(&failure, is_sealed))
    }
}

/// This is spawned like all other waits, so that it counts as one future of the function.
async fn back_off(call: Arc<Execution>, due_ms: i64) -> Result<(), Error> {
    let mut sleeping = JoinSet::from_iter([async move { call.sleep_until(due_ms, false).await }]);
    sleeping
        .join_next()
        .await
        .and_then(Result::ok)
        .unwrap_or_else(|| Err(run_has_ended()))
}

/// What the caller of a step gets for the error of its function.
fn step_error(failure: &Failure, is_sealed: bool) -> Error {
    if let Some(own) = failure.downcast_ref::<Error>() {
        return own.clone();
    }
    if let Some(Panic(place)) = failure.downcast_ref() {
        return Error::step_failed(if place.is_empty() {
            "the step panicked"
        } else {
            place
        });
    }
    match caught(is_sealed, || verdict(&**failure)) {
        Ok((verdict, text)) => verdict.unwrap_or_else(|| Error::step_failed(text)),
        Err(_) => Error::step_failed("an error whose text panics"),
    }
}
