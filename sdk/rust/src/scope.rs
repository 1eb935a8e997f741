//! Where code of the program runs: in which run, and in which step.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use crate::errors::Error;
use crate::run::Run;
use crate::run_output::Source;
use crate::sends::Outgoing;

tokio::task_local! {
    static CURRENT: Scope;
}

#[derive(Clone)]
pub(crate) struct Scope {
    pub run: Arc<Run>,
    pub step: Option<Arc<StepScope>>,
}

/// One try of a step.
#[derive(Default)]
pub(crate) struct StepScope {
    pub key: String,
    pub sends: Mutex<Vec<Outgoing>>,
    /// The addresses and keys of the subtasks that it has used.
    pub child_keys: Mutex<HashSet<(String, String)>>,
    pub output: Source,
}

impl Scope {
    /// Outside all steps.
    pub fn of(run: &Arc<Run>) -> Self {
        Self { run: run.clone(), step: None }
    }

    /// That of the future which calls.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// The scope of a call through a handle that has this one. The function of a step can use the handle of its caller.
    pub fn of_caller(&self) -> Self {
        let is_inner = |current: &Self| current.step.is_some() && Arc::ptr_eq(&current.run.link, &self.run.link);
        Self::current().filter(is_inner).unwrap_or_else(|| self.clone())
    }

    /// Run a future in this scope.
    pub fn around<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// An error if the function cannot wait here.
    pub fn check_wait(&self, call: &str) -> Result<(), Error> {
        if self.run.id.is_empty() {
            return Err(Error::task_failed(format!("`{call}` needs a task, but the message was not sent with `submit`")));
        }
        if self.step.is_some() {
            let advice = "call it between two steps";
            return Err(Error::task_failed(format!(
                "`{call}` cannot be inside a step, because the step would begin again: {advice}"
            )));
        }
        Ok(())
    }
}
