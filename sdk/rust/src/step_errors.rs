//! Steps whose errors keep their type.
//!
//! The error is stored as JSON in the row of the failure. The caller always gets it from this JSON,
//! also in the first run, so a replay takes the same branch.

use std::{error, fmt};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::errors::Error;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::step_results::{exact_json, step_value};
use crate::steps::{Pending, Plan, Step, open_step};

/// `Ok` for an inline step, whose error type Rust could not infer otherwise:
/// `task.step("count", || async { mq9::ok(text.parse::<u32>()?) })`. Its block can use `?` on any
/// error.
pub fn ok<T>(value: T) -> Result<T, Box<dyn error::Error + Send + Sync>> {
    Ok(value)
}

/// Why a [`typed_step`](RunningTask::typed_step) has no result. `?` converts it to an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepError<E> {
    /// The function of the step has returned an error. With `attempts`, it is that of the last try.
    #[non_exhaustive]
    Failed {
        /// What the function has returned.
        error: E,
        /// The same error as an [`Error::StepFailed`].
        untyped: Error,
    },
    /// Anything else, such as a panic, the time limit, or an error that JSON cannot represent.
    Other(Error),
}

impl<E> StepError<E> {
    fn untyped(&self) -> &Error {
        let (Self::Failed { untyped, .. } | Self::Other(untyped)) = self;
        untyped
    }
}

impl<E> From<StepError<E>> for Error {
    fn from(failure: StepError<E>) -> Self {
        failure.untyped().clone()
    }
}

// The worker recognizes the error of a step by its text and its source, so both are unchanged.
impl<E> fmt::Display for StepError<E> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.untyped().fmt(formatter)
    }
}

impl<E: fmt::Debug> error::Error for StepError<E> {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        self.untyped().source()
    }
}

impl RunningTask {
    /// Like [`step`](Self::step), but the caller gets the function's error with its type, in the
    /// first run and in each replay: [`StepError::Failed`]. serde must be able to convert it.
    ///
    /// If the caller passes the error on with `?`, the next attempt runs the step again. After the
    /// last of its [`attempts`](Step::attempts), the task fails instead.
    #[track_caller]
    pub fn typed_step<'a, T, E, F>(
        &self,
        name: &str,
        mut function: impl FnMut() -> F + Send + 'a,
    ) -> Step<'a, T, StepError<E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
        T: Serialize + DeserializeOwned + 'a,
        E: Serialize + DeserializeOwned + fmt::Display + 'a,
    {
        let storing_errors = move || {
            let future = function();
            async move {
                let stored = |error: E| Error::typed_step_failed(&error, exact_json(&error));
                future.await.map_err(stored)
            }
        };
        Step {
            scope: self.scope(),
            plan: Plan::new(name, storing_errors, step_value),
            begin: begin_with_typed_error,
        }
    }
}

fn begin_with_typed_error<'a, T: DeserializeOwned + 'a, E: DeserializeOwned + 'a>(
    scope: Scope,
    plan: Plan<'a>,
) -> Pending<'a, T, StepError<E>> {
    let (name, run) = (plan.name.clone(), scope.run.clone());
    let (call, outcome) = open_step(scope, plan);
    Box::pin(async move {
        let untyped = match outcome.await {
            Ok(outcome) => {
                return run
                    .step_result(&name, outcome)
                    .await
                    .map_err(StepError::Other);
            }
            Err(failure) => failure,
        };
        let Some(stored) = untyped.step_error() else {
            return Err(StepError::Other(untyped));
        };
        let problem = match E::deserialize(stored) {
            Ok(error) => return Err(StepError::Failed { error, untyped }),
            Err(problem) => problem,
        };
        // An earlier release has stored it. Any other error could lead into another branch.
        let reason = format!("the error of the step {name} does not have its type: {problem}");
        Err(StepError::Other(run.does_not_fit(call, reason).await))
    })
}
