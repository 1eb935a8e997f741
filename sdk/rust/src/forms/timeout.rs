//! A durable timeout: a sleep that runs beside a block, and cancels it when the sleep ends.
//!
//! The end of a sleep is an outcome, so each replay cancels the block at the same point of the
//! journal. If the block ends first, it cancels the sleep, and the journal records that too.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio::time::sleep;

use super::decisions::{START, check_form_name};
use super::gates::OpenForm;
use crate::dispatcher::Sight;
use crate::errors::{Error, Later};
use crate::replay::calls::CallId;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sleeps::{delay_ms, open_timer};
use crate::steps::Pending;
use crate::wire::{integer, text, unix_ms};

/// When a timeout expires.
#[derive(Clone, Copy)]
enum Limit {
    After(Duration),
    At(SystemTime),
}

impl RunningTask {
    /// Run a block, and drop it when its time is over:
    /// `task.timeout("day", day, |task| async move { task.wait_for("paid").await }).await`
    ///
    /// The error is then [`Error::Expired`]. The first run fixes the deadline, which can be up to a
    /// year away, and counts across suspensions and crashes. No step starts after it. If the
    /// function returns this error, the task fails at once, since each attempt would replay it.
    /// An [`Error::retry_later`] of the block postpones the task at most until the deadline.
    pub async fn timeout<T, F>(
        &self,
        name: &str,
        duration: Duration,
        block: impl FnOnce(RunningTask) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        run_with_limit(self.scope(), name, Limit::After(duration), block).await
    }

    /// Runs a block under a durable timeout that ends at a point in time.
    pub async fn timeout_at<T, F>(
        &self,
        name: &str,
        time: SystemTime,
        block: impl FnOnce(RunningTask) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        run_with_limit(self.scope(), name, Limit::At(time), block).await
    }
}

async fn run_with_limit<T, F: Future<Output = Result<T, Error>>>(
    scope: Scope,
    name: &str,
    limit: Limit,
    block: impl FnOnce(RunningTask) -> F,
) -> Result<T, Error> {
    let mut timer = scope
        .run
        .link
        .own_call(Timer::start(&scope, name, limit).await)?;
    let form = OpenForm::new(&scope, Some(timer.deadline_ms));
    let inner = form.scope.clone();
    let mut block = Box::pin(
        inner
            .clone()
            .around(async { block(RunningTask::new(inner)).await }),
    );
    let mut result = poll_fn(|context| match timer.sleep.as_mut().poll(context) {
        Poll::Ready(slept) => Poll::Ready(Err(slept)),
        Poll::Pending => block.as_mut().poll(context).map(Ok),
    })
    .await;
    drop(block); // before the gate lets its steps pass
    drop(form);
    if let Ok(Err(Error::RetryLater(later))) = &mut result
        && timer.limit_deferral(&scope, later)
    {
        // Code that defers at once would outrun the timer in every run.
        result = Err(timer.sleep.as_mut().await);
    }
    match result {
        Err(slept) => slept?,
        Ok(result) if !timer.stop(&scope).await? => return result,
        Ok(_) => {}
    }
    let expiry = Error::expired(name);
    if scope.can_record() {
        scope.run.link.mark_final(&expiry);
    }
    Err(expiry)
}

/// The sleep of a timeout.
struct Timer {
    deadline_ms: i64,
    sleep: Pending<'static, ()>,
    /// `None` if the timeout stores nothing.
    call: Option<CallId>,
}

impl Timer {
    /// Record the deadline, and make the call of the sleep before the block makes any.
    async fn start(scope: &Scope, name: &str, limit: Limit) -> Result<Self, Error> {
        check_form_name(name, "timeout")?;
        let duration = match limit {
            Limit::After(duration) => duration,
            Limit::At(time) => time.duration_since(SystemTime::now()).unwrap_or_default(),
        };
        let duration_ms = delay_ms(duration, "timeout")?;
        let choose = |id| async move {
            let now_ms = scope.run.synchronized_clock_ms().await?;
            let deadline_ms = match limit {
                Limit::After(_) => now_ms + duration_ms,
                Limit::At(time) => unix_ms(time),
            };
            Ok(json!({"id": id, "deadline_ms": deadline_ms}))
        };
        let start = scope.decide(&format!("{name}{START}"), choose).await?;
        let deadline_ms = integer(&start["deadline_ms"]);
        if !scope.can_record() {
            let sleep = Box::pin(async move {
                sleep(duration).await;
                Ok(())
            });
            return Ok(Self {
                deadline_ms,
                sleep,
                call: None,
            });
        }
        let own_scope = scope.branch(&format!("{}.timer", text(&start["id"])));
        let call = open_timer(
            &own_scope,
            name,
            deadline_ms,
            deadline_ms - scope.run.clock_ms(),
        );
        Ok(Self {
            deadline_ms,
            call: Some(call.id),
            sleep: Box::pin(async { call.outcome().await.map(drop) }),
        })
    }

    /// Keep a deferral that leaves the block from postponing the timeout. Before the deadline, the
    /// worker shortens its pause. After it, this returns true, and the block must expire.
    fn limit_deferral(&self, scope: &Scope, later: &mut Later) -> bool {
        let Some(call) = self.call else {
            return false;
        };
        if let Ok(remaining_ms @ 1..) = u64::try_from(self.deadline_ms - scope.run.clock_ms()) {
            let remaining = Duration::from_millis(remaining_ms);
            later.pause_max = Some(remaining.min(later.pause_max.unwrap_or(remaining)));
            return false;
        }
        // An earlier run may have left the block in time, and have continued after it.
        let was_left_in_time = scope.run.change(|state| {
            state.catch_up(Sight::OnlyCalls);
            let record = state.machine.record(call);
            state.machine.is_behind() || record.is_some_and(|record| record.dropped.is_some())
        });
        !was_left_in_time
    }

    /// The block has ended. Returns whether the timeout has expired in an earlier run.
    async fn stop(self, scope: &Scope) -> Result<bool, Error> {
        let (run, Some(call)) = (&scope.run, self.call) else {
            return Ok(false);
        };
        let ended_at = run.change(|state| {
            state.catch_up(Sight::OnlyCalls);
            let record = state
                .machine
                .record(call)
                .filter(|record| record.dropped.is_none())?;
            Some(record.ended?.at)
        });
        let Some(position) = ended_at else {
            return Ok(false);
        };
        let is_replayed = position <= run.state().machine.journal().last;
        if is_replayed {
            // Code outside steps was slower in the run that has recorded the expiry.
            return self.sleep.await.map(|()| true);
        }
        // The block has won against an outcome that is on its way to the broker. Store this before
        // the function acts on it.
        drop(self.sleep);
        run.change(|state| state.catch_up(Sight::OnlyCalls));
        run.keeping_cause(run.flush_events()).await.map(|()| false)
    }
}
