//! A sleep of a task: its row fixes the end, so each run waits for the same time.

use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio::time::sleep;

use crate::errors::Error;
use crate::history::{SLEEP, check_name};
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::step_store::Extras;
use crate::waits::Wait;
use crate::wire::{integer, milliseconds, unix_ms};

const DAYS_MAX: u64 = 365; // the limit of the broker
const CLOCK_ERROR_MS: i64 = 2000; // between two workers

impl RunningTask {
    /// Wait for a duration of up to a year: `task.sleep("follow-up", day).await?`
    ///
    /// The task needs no worker meanwhile. The run ends here, and its future is dropped. In the next run, this call returns.
    pub async fn sleep(&self, name: &str, duration: Duration) -> Result<(), Error> {
        self.link().own_call(sleep_for(self.scope(), name, duration, None).await)
    }

    /// The same until a point in time. A time in the past means now.
    pub async fn sleep_until(&self, name: &str, time: SystemTime) -> Result<(), Error> {
        let duration = time.duration_since(SystemTime::now()).unwrap_or_default();
        self.link().own_call(sleep_for(self.scope(), name, duration, Some(unix_ms(time))).await)
    }
}

/// A duration for a row, or INVALID_REQUEST if the broker cannot wait so long.
pub(crate) fn delay_ms(duration: Duration, call: &str) -> Result<i64, Error> {
    if duration > Duration::from_secs(DAYS_MAX * 86_400) {
        return Err(Error::invalid_request(format_args!("`{call}` can last {DAYS_MAX} days; call it several times for more")));
    }
    Ok(milliseconds(duration) as i64)
}

async fn sleep_for(scope: Scope, name: &str, duration: Duration, at_ms: Option<i64>) -> Result<(), Error> {
    check_name(name, "sleep")?;
    let delay_ms = delay_ms(duration, "sleep")?;
    scope.check_wait("sleep")?;
    let (run, is_sealed) = (&scope.run, scope.run.link.head().is_some());
    run.waits.become_durable();
    let call = run.state().history.call(SLEEP, name, b"");
    let row = match run.find(SLEEP, &call).await? {
        Some(row) => row,
        None => {
            let (_work, mut row) = (run.begin_new_work().await?, call.row(SLEEP));
            if is_sealed {
                row.value = json!({"end_ms": unix_ms(SystemTime::now()) + delay_ms});
            }
            run.record(row, Extras { delay_ms: at_ms.is_none().then_some(delay_ms), at_ms, ..Extras::default() }).await?
        }
    };
    let mut due_ms = row.due_ms;
    if is_sealed {
        // The broker must not be able to shorten the sleep.
        let remaining_ms = integer(&run.value(&row).await?["end_ms"]) - unix_ms(SystemTime::now());
        due_ms = due_ms.max(run.store.now_ms() + remaining_ms - CLOCK_ERROR_MS);
    }
    run.sleep_until(&call.name, due_ms).await
}

impl Run {
    /// Return when the clock of the broker has reached this time.
    pub async fn sleep_until(&self, name: &str, due_ms: i64) -> Result<(), Error> {
        let Ok(remaining_ms @ 1..) = u64::try_from(due_ms - self.store.now_ms()) else { return Ok(()) };
        let (remaining, work) = (Duration::from_millis(remaining_ms), self.begin_new_work().await?);
        let sleeping = async {
            sleep(remaining).await;
            Ok(())
        };
        if remaining <= self.link.client().core.linger {
            return sleeping.await;
        }
        drop(work);
        self.waits.wait(Wait { until_ms: due_ms, name: name.into(), ..Wait::default() }, sleeping).await
    }
}
