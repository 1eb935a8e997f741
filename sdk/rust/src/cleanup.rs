//! The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.
//!
//! Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function
//! has passed to `on_abort`. Then it runs these functions as steps of the second task, the last one first.

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::errors::{Error, Failure};
use crate::replay::calls::Call;
use crate::rows::{CLEANUP, Row};
use crate::run::{Run, State};
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::snapshots::Snapshot;
use crate::step_results::cleanup_value;
use crate::step_store::StepStore;
use crate::steps::{Pending, Plan, Step, begin_step};
use crate::task_link::Link;
use crate::waits::SETTLE;
use crate::wire::integer;
use crate::workers::{Function, call_function};

pub(crate) const CLEANUP_OF: &str = "mq9-cleanup"; // the header that names the first task

impl RunningTask {
    /// Add a step that runs only if the task is canceled or fails, also while it waits. The last one runs first.
    ///
    /// Call this before the step that it undoes, because the task can end during that step. The step runs after the future of
    /// the function is dropped, so its closure must own what it needs.
    #[track_caller]
    pub fn on_abort<T, E, F>(
        &self,
        name: &str,
        function: impl FnMut() -> F + Send + 'static,
    ) -> Step<'static, ()>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Serialize + 'static,
        E: Into<Failure>,
    {
        Step {
            scope: self.scope(),
            plan: Plan::new(name, function, cleanup_value),
            begin: begin_on_abort,
        }
    }
}

/// The row tells the broker that the task needs a clean-up.
fn begin_on_abort(scope: Scope, plan: Plan<'static>) -> Pending<'static, ()> {
    let run = scope.run.clone();
    if let Err(failure) = run
        .link
        .own_call(plan.check("on_abort"))
        .and_then(|()| scope.check_wait("on_abort"))
    {
        return Box::pin(async { Err(failure) });
    }
    run.waits.become_durable();
    run.link.need_recipients();
    let call = Call {
        placed: true,
        ..plan.call(&scope, CLEANUP)
    };
    let recording = run.open_with_work(call, None, |call| async move {
        let value = call.run.state().base_of_cleanup().into();
        call.end_with(Row {
            value,
            ..call.row(CLEANUP)
        });
        Ok(())
    });
    if run.is_dry && !run.link.is_for_check && !run.waits.is_closed() {
        run.state().cleanups.push((recording.id, plan));
    }
    Box::pin(async move { recording.outcome().await.map(drop) })
}

impl State {
    /// A task that has freed rows cannot replay from its start. So its next clean-up has the snapshot from which a replay reaches it.
    fn base_of_cleanup(&self) -> Option<Value> {
        let has_freed =
            self.snapshot.floor != 0 && self.rows.last()?.number > self.rows.len() as i64;
        let is_first = self.rows_after_read().iter().all(|row| row.kind != CLEANUP);
        (has_freed && is_first).then(
            || json!({"base": {"snapshot": self.snapshot.value, "steps": self.snapshot.floor}}),
        )
    }

    /// Each run from a snapshot can record a clean-up again, with the same key.
    fn unreached_cleanups(&self) -> Vec<String> {
        let records = || {
            self.machine
                .journal()
                .records
                .values()
                .filter(|record| record.row_of(CLEANUP).is_some())
        };
        let reached: HashSet<_> = records()
            .filter(|record| record.is_claimed)
            .map(|record| record.began.by_key())
            .collect();
        records()
            .filter(|record| !reached.contains(&record.began.by_key()))
            .map(|record| record.began.name.clone())
            .collect()
    }
}

/// Delay the clean-up of a task that has ended under this run, until no spawned task or thread works for one of its steps.
pub(crate) async fn hold_cleanup(run: Arc<Run>, lease: Duration) {
    let link = &run.link;
    let tokens = [link.consumer.mail_address(), &link.task];
    // After an error, the clean-up waits for one lease.
    let report = |stopping| {
        link.client().call(
            "TASK.UPDATE",
            &tokens,
            json!({"fence": link.current.fence, "stopping": stopping}),
        )
    };
    let mut due = Instant::now();
    while !run.state().writer.running_names().is_empty() {
        if due <= Instant::now() {
            due += lease / 3;
            let _ = report(true).await;
        }
        sleep(SETTLE).await;
    }
    let _ = report(false).await;
}

/// The run that collects the clean-up of another task in the same mailbox.
async fn load_for_cleanup(link: &Arc<Link>, name: &str) -> Result<Arc<Run>, Error> {
    let (mut store, mut snapshot) = (StepStore::new(link, name), Snapshot::default());
    let rows = store.load().await?;
    for row in &rows {
        if row.kind == CLEANUP && snapshot.floor == 0 {
            let value = store.value(row).await?;
            (snapshot.value, snapshot.floor) = (
                value["base"]["snapshot"].clone(),
                integer(&value["base"]["steps"]),
            );
        }
    }
    let run = Run::new(link, store, rows, snapshot, true);
    run.state().machine.is_strict = false;
    Ok(run)
}

/// Drops the plans of a run, also if the worker is dropped. Their closures can own this run, which would never be freed.
struct Collecting(Arc<Run>);

impl Collecting {
    /// Takes the plans of the clean-ups, in the order of their outcomes, which is the same in each
    /// replay.
    fn take_plans(&self) -> Vec<Plan<'static>> {
        let mut state = self.0.state();
        let mut cleanups = take(&mut state.cleanups);
        cleanups.sort_by_key(|(call, _)| {
            let ended = state.machine.record(*call).and_then(|record| record.ended);
            ended.map_or(i64::MAX, |ended| ended.at)
        });
        cleanups.into_iter().map(|(_, plan)| plan).collect()
    }
}

impl Drop for Collecting {
    fn drop(&mut self) {
        self.take_plans();
    }
}

/// Run the steps for the task `name`. One that has failed for good does not stop the others.
pub(crate) async fn clean_up(
    run: &Arc<Run>,
    function: &Function,
    name: &str,
) -> Result<(), Failure> {
    let collecting = Collecting(load_for_cleanup(&run.link, name).await?);
    let collected = &collecting.0;
    let ending = collected.execute(call_function(collected, function)).await;
    let missing = collected.state().unreached_cleanups();
    if let Some(mismatch) = collected
        .state()
        .paused
        .clone()
        .filter(|_| !missing.is_empty())
    {
        run.waits.become_durable();
        run.state().paused = Some(mismatch);
        return Ok(());
    }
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
        problems.push(format!(
            "the function has not reached `on_abort` for {}: its code has changed",
            missing.join(", ")
        ));
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::task_failed(format!(
        "the clean-up is not complete: {}",
        problems.join("; ")
    ))
    .into())
}
