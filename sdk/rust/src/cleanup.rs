//! The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.
//!
//! Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function
//! has passed to `on_abort`. Then it runs these functions as steps of the second task, the last one first.

use std::mem::take;
use std::sync::Arc;

use serde::Serialize;

use crate::errors::{Error, Failure};
use crate::history::CLEANUP;
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::step_store::Extras;
use crate::steps::{Pending, Plan, Step, begin_step};
use crate::workers::{Function, call_function};

pub(crate) const CLEANUP_OF: &str = "mq9-cleanup"; // the header that names the first task

impl RunningTask {
    /// Add a step that runs only if the task is canceled or fails, also while it waits. The last one runs first.
    ///
    /// Call this before the step that it undoes, because the task can end during that step. The step runs after the future of
    /// the function is dropped, so its closure must own what it needs.
    pub fn on_abort<T, E, F>(&self, name: &str, function: impl FnMut() -> F + Send + 'static) -> Step<'static, ()>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Serialize,
        E: Into<Failure>,
    {
        Step { scope: self.scope(), plan: Plan::new(name, function), begin: begin_on_abort }
    }
}

/// The row tells the broker that the task needs a clean-up.
fn begin_on_abort(scope: Scope, plan: Plan<'static>) -> Pending<'static, ()> {
    let run = scope.run.clone();
    let call = run.link.own_call(plan.check("on_abort")).and_then(|()| scope.check_wait("on_abort")).map(|()| {
        run.waits.become_durable();
        let mut state = run.state();
        let call = state.history.call_with_place(CLEANUP, &plan.name, &plan.input);
        state.has_cleanup = true;
        if run.is_collecting && !run.waits.is_closed() {
            state.cleanups.push(plan);
        }
        call
    });
    Box::pin(async move {
        let call = call?;
        if run.find(CLEANUP, &call).await?.is_none() && !run.is_collecting {
            let _work = run.begin_new_work().await?;
            run.record(call.row(CLEANUP), Extras::default()).await?;
        }
        Ok(())
    })
}

/// Drops the plans of a run, also if the worker is dropped. Their closures can own this run, which would never be freed.
struct Collecting(Arc<Run>);

impl Collecting {
    fn take_plans(&self) -> Vec<Plan<'static>> {
        take(&mut self.0.state().cleanups)
    }
}

impl Drop for Collecting {
    fn drop(&mut self) {
        self.take_plans();
    }
}

/// Run the steps for the task `name`. One that has failed for good does not stop the others.
pub(crate) async fn clean_up(run: &Arc<Run>, function: &Function, name: &str) -> Result<(), Failure> {
    let collecting = Collecting(Run::load_for_cleanup(&run.link, name).await?);
    let collected = &collecting.0;
    let ending = collected.execute(call_function(collected, function)).await;
    let missing = Vec::from_iter(collected.state().history.unused(CLEANUP).map(|row| row.name.clone()));
    if let Some(Err(failure)) = ending
        && !missing.is_empty()
        && !run.ends_task(&failure)
    {
        return Err(failure); // the next attempt may get further
    }
    let mut problems = Vec::new();
    for plan in collecting.take_plans().into_iter().rev() {
        let name = plan.name.clone();
        match begin_step(Scope::of(run), plan).await {
            Err(Error::TaskFailed { reason, .. }) => problems.push(format!("{name}: {reason}")),
            result => drop(result?),
        }
    }
    if !missing.is_empty() {
        problems.push(format!("the function has not reached `on_abort` for {}: its code has changed", missing.join(", ")));
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::task_failed(format!("the clean-up is not complete: {}", problems.join("; "))).into())
}
