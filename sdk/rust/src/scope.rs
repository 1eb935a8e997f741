//! Where code of the program runs: in which run, and in which step.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

use crate::errors::Error;
use crate::forms::gates::Gate;
use crate::keys::hex_digest;
use crate::run::Run;
use crate::run_output::Source;
use crate::sends::Outgoing;
use crate::spans::Context;

tokio::task_local! {
    static CURRENT: Scope;
}

#[derive(Clone)]
pub(crate) struct Scope {
    pub run: Arc<Run>,
    pub step: Option<Arc<StepScope>>,
    /// The keys of the innermost step.
    pub keys: Option<Arc<StepKeys>>,
    /// The names of its branches, each with a line end.
    pub path: String,
    /// The numbers of the scopes around it, from the inside.
    pub outer_scopes: Vec<i64>,
    /// That of the scope around it, if the program has made this one with `branch`.
    pub parent_path: Option<String>,
    /// The gates of the fan-outs, items and timeouts around it, the innermost last.
    pub gates: Vec<Arc<Gate>>,
    /// The span of the innermost step, or else that of the run.
    pub span: Context,
}

/// The key of one try of a step, and those of the steps that it calls.
pub(crate) struct StepKeys {
    pub own: String,
    /// An earlier release has begun the step, and has given its key to nested steps.
    is_shared: bool,
    counts: Mutex<HashMap<String, usize>>,
}

impl StepKeys {
    pub fn new(own: String, is_shared: bool) -> Arc<Self> {
        Arc::new(Self {
            own,
            is_shared,
            counts: Mutex::default(),
        })
    }

    /// Count the call of a nested step.
    pub fn nested(&self, name: &str, input: &[u8]) -> Arc<Self> {
        if self.is_shared {
            return self.for_next_try();
        }
        let call = format!("{}\n{name}\n{}", self.own, hex_digest(input, 64));
        let count = *self
            .counts
            .lock()
            .unwrap()
            .entry(call.clone())
            .and_modify(|count| *count += 1)
            .or_insert(1);
        Self::new(hex_digest(format!("{call}\n{count}").as_bytes(), 32), false)
    }

    pub fn for_next_try(&self) -> Arc<Self> {
        Self::new(self.own.clone(), self.is_shared)
    }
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
        Self {
            run: run.clone(),
            step: None,
            keys: None,
            path: String::new(),
            outer_scopes: Vec::new(),
            parent_path: None,
            gates: Vec::new(),
            span: run.link.trace(),
        }
    }

    /// The parent for the span of a call. A spawned task has no current span, but has this scope.
    pub fn trace(&self) -> Context {
        Context::current().unwrap_or_else(|| self.span.clone())
    }

    /// Returns the scope of the calling future.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// The scope of a call through a handle that has this one.
    ///
    /// The code of a step or a form can use a handle from outside. Its calls still belong to this
    /// step or form, and keep the branch of the handle.
    pub fn of_caller(&self) -> Self {
        let is_own = |current: &Self| Arc::ptr_eq(&current.run.link, &self.run.link);
        let Some(mut current) = Self::current().filter(is_own) else {
            return self.clone();
        };
        if current.step.is_some() {
            return current;
        }
        let is_known = |gate| self.gates.iter().any(|own| Arc::ptr_eq(own, gate));
        if self.step.is_some() || current.gates.last().is_none_or(is_known) {
            return self.clone();
        }
        let shared = current.path.lines().zip(self.path.lines());
        let shared_count = shared.take_while(|(one, other)| one == other).count();
        for name in self.path.lines().skip(shared_count) {
            current = current.free_branch(name);
        }
        current
    }

    /// Run a future in this scope.
    pub fn around<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Call a function in this scope.
    pub fn during<T>(self, function: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, function)
    }

    /// The scope of a branch whose start and end a form records.
    pub fn branch(&self, name: &str) -> Self {
        let mut outer_scopes = self.outer_scopes.clone();
        if !self.path.is_empty() {
            outer_scopes.insert(0, self.number_for(&self.path));
        }
        Self {
            path: format!("{}{name}\n", self.path),
            outer_scopes,
            parent_path: None,
            ..self.clone()
        }
    }

    /// The scope of a branch that the program runs itself.
    pub fn free_branch(&self, name: &str) -> Self {
        Self {
            parent_path: Some(self.path.clone()),
            ..self.branch(name)
        }
    }

    /// An error if the function cannot wait here.
    pub fn check_wait(&self, call: &str) -> Result<(), Error> {
        if self.run.id.is_empty() {
            return Err(Error::task_failed(format!(
                "`{call}` needs a task, but the message was not sent with `submit`"
            )));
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
