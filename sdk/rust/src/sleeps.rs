//! A sleep of a task: its row fixes the end, so each run waits for the same time.

use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio::time::sleep;

use crate::arguments::argument_digests;
use crate::calls::{Execution, OpenCall};
use crate::errors::Error;
use crate::rows::{CALLS, Row, SLEEP, check_name, digest};
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::spans::Span;
use crate::step_store::Extras;
use crate::waits::Wait;
use crate::wire::{integer, milliseconds, unix_ms};

const DAYS_MAX: u64 = 365; // the limit of the broker
const CLOCK_ERROR_MS: i64 = 2000; // between two workers

/// After lingering, a run that only waits suspends within this time.
const SUSPEND_MAX: Duration = Duration::from_secs(10);

impl RunningTask {
    /// Wait for a duration of up to a year: `task.sleep("follow-up", day).await?`
    ///
    /// The task needs no worker meanwhile. The run ends here, and its future is dropped. In the next run, this call returns.
    pub async fn sleep(&self, name: &str, duration: Duration) -> Result<(), Error> {
        self.link()
            .own_call(sleep_for(self.scope(), name, duration, None).await)
    }

    /// Sleeps durably until a point in time. A time in the past means now.
    pub async fn sleep_until(&self, name: &str, time: SystemTime) -> Result<(), Error> {
        let duration = time.duration_since(SystemTime::now()).unwrap_or_default();
        self.link()
            .own_call(sleep_for(self.scope(), name, duration, Some(unix_ms(time))).await)
    }
}

/// A duration for a row, or INVALID_REQUEST if the broker cannot wait so long.
pub(crate) fn delay_ms(duration: Duration, call: &str) -> Result<i64, Error> {
    if duration > Duration::from_secs(DAYS_MAX * 86_400) {
        return Err(Error::invalid_request(format_args!(
            "`{call}` can last {DAYS_MAX} days; call it several times for more"
        )));
    }
    Ok(milliseconds(duration) as i64)
}

async fn sleep_for(
    scope: Scope,
    name: &str,
    duration: Duration,
    at_ms: Option<i64>,
) -> Result<(), Error> {
    check_name(name, "sleep")?;
    let delay_ms = delay_ms(duration, "sleep")?;
    scope.check_wait("sleep")?;
    scope.run.waits.become_durable();
    let hint = at_ms.unwrap_or(delay_ms);
    let sleep = Sleep {
        delay_ms,
        at_ms,
        is_timer: false,
    };
    sleep.open(&scope, name, hint).outcome().await.map(drop)
}

/// Make the call of the sleep of a timeout.
pub(crate) fn open_timer(
    scope: &Scope,
    name: &str,
    deadline_ms: i64,
    remaining_ms: i64,
) -> OpenCall {
    let is_brokers_time = scope.run.link.head().is_none();
    let sleep = Sleep {
        delay_ms: remaining_ms.max(0),
        at_ms: is_brokers_time.then_some(deadline_ms),
        is_timer: true,
    };
    sleep.open(scope, name, deadline_ms)
}

struct Sleep {
    delay_ms: i64,
    at_ms: Option<i64>,
    is_timer: bool,
}

impl Sleep {
    /// `hint` is the same in each run.
    fn open(self, scope: &Scope, name: &str, hint: i64) -> OpenCall {
        let mut call = scope.call(SLEEP, name, b"");
        call.began.captured = digest(scope.run.secret(), hint.to_string().as_bytes());
        call.args = argument_digests(scope.run.secret(), "delay_ms", &hint.into());
        call.origin.is_timer = self.is_timer;
        scope
            .run
            .open_with_work(call, None, move |call| async move {
                let start = call.wait_start(SLEEP);
                let due_ms = call.begin_sleep(self.delay_ms, self.at_ms).await?;
                if !self.is_timer {
                    call.yield_to_delivery_pause(due_ms).await?;
                }
                call.sleep_until(due_ms, self.is_timer).await?;
                call.in_turn(due_ms).await?;
                if !self.is_timer {
                    let name = Some(&*call.record.began.name);
                    Span::record_wait(&call.run, "sleep", name, start);
                }
                call.end_with(Row::new(CALLS, CALLS));
                Ok(())
            })
    }
}

impl Execution {
    /// Returns its end by the clock of the broker.
    async fn begin_sleep(&self, delay_ms: i64, at_ms: Option<i64>) -> Result<i64, Error> {
        let (store, is_sealed) = (&self.run.store, self.run.link.head().is_some());
        let (due_ms, value) = match self.record.row_of(SLEEP) {
            Some(row) => (row.due_ms, store.value(row).await?),
            None => {
                self.begin_new_work().await?;
                let value = json!(
                    is_sealed.then(|| json!({"end_ms": unix_ms(SystemTime::now()) + delay_ms}))
                );
                let extras = Extras {
                    delay_ms: at_ms.is_none().then_some(delay_ms),
                    at_ms,
                    ..Extras::default()
                };
                (
                    self.write(
                        Row {
                            value: value.clone(),
                            ..self.row(SLEEP)
                        },
                        extras,
                    )
                    .await?,
                    value,
                )
            }
        };
        // The broker must not be able to shorten a sealed sleep.
        let remaining_ms = integer(&value["end_ms"]) - unix_ms(SystemTime::now());
        Ok(if is_sealed {
            due_ms.max(store.now_ms() + remaining_ms - CLOCK_ERROR_MS)
        } else {
            due_ms
        })
    }

    /// Prolong a wait until the run suspends, so that the paused mailbox holds the task back.
    /// Beside other calls, the wait could lose a race that it has won.
    pub async fn yield_to_delivery_pause(&self, due_ms: i64) -> Result<(), Error> {
        let must_yield = self.run.link.is_delivery_paused() && !self.run.is_dry;
        if !must_yield || self.run.state().dispatcher.slots.len() > 1 {
            return Ok(());
        }
        let pause = async {
            sleep(self.run.link.client().core.linger + SUSPEND_MAX).await;
            Ok(())
        };
        let wait = Wait {
            until_ms: due_ms,
            name: self.record.began.name.clone(),
            ..Wait::default()
        };
        Box::pin(self.wait(wait, pause)).await
    }

    /// Return when the clock of the broker has reached this time.
    pub async fn sleep_until(&self, due_ms: i64, is_timer: bool) -> Result<(), Error> {
        let Ok(remaining_ms @ 1..) = u64::try_from(due_ms - self.run.store.now_ms()) else {
            return Ok(());
        };
        let remaining = Duration::from_millis(remaining_ms);
        self.begin_new_work().await?;
        self.stop_looking();
        let sleeping = async {
            sleep(remaining).await;
            Ok(())
        };
        // A short timeout must not keep its block from asking a question.
        if !is_timer && remaining <= self.run.link.client().core.linger {
            return sleeping.await;
        }
        self.wait(
            Wait {
                until_ms: due_ms,
                is_timer,
                name: self.record.began.name.clone(),
                ..Wait::default()
            },
            sleeping,
        )
        .await
    }
}
