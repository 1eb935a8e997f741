//! Gives the signals of a task to its function, each to one call of `wait_for`. A row says which signal a call has got.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tracing::warn;

use crate::calls::{Execution, Outcome};
use crate::dispatcher::Prepare;
use crate::errors::Error;
use crate::missing_keys;
use crate::reference::corrupted;
use crate::replay::calls::Call;
use crate::replay::journal::Journal;
use crate::retry::either;
use crate::rows::{Row, SIGNAL, WAIT, check_name};
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sealing::{TaskSeal, without_content};
use crate::sleeps::delay_ms;
use crate::spans::Span;
use crate::step_store::{Extras, result_value};
use crate::task::TASK_WAIT;
use crate::task_link::Link;
use crate::values::Decoded;
use crate::waits::{Wait, Waits};
use crate::wire::{integer, list, milliseconds, text};

const NO_SIGNAL: i64 = 0;

/// Says why a value does not have the type that a call needs.
type Check = fn(&Decoded, bool) -> Result<(), Error>;

impl RunningTask {
    /// The value of the next signal with this name, from [`Task::signal`](crate::Task::signal). It ignores values of another type.
    ///
    /// The task waits for it without a worker, as in [`sleep`](Self::sleep). A signal that has come early is kept.
    pub async fn wait_for<T: DeserializeOwned>(&self, name: &str) -> Result<T, Error> {
        let outcome = self.next_signal::<T>(name, None).await?;
        if outcome.value.is_null() {
            let reason = format!("an earlier run has stopped waiting for the signal {name}");
            return Err(self
                .scope()
                .run
                .does_not_fit(outcome.replayed(), reason)
                .await);
        }
        self.decode_signal(outcome).await
    }

    /// Waits for a signal, but returns `None` after this time. With zero, it only looks.
    pub async fn wait_for_within<T: DeserializeOwned>(
        &self,
        name: &str,
        timeout: Duration,
    ) -> Result<Option<T>, Error> {
        let outcome = self.next_signal::<T>(name, Some(timeout)).await?;
        if outcome.value.is_null() {
            Ok(None)
        } else {
            self.decode_signal(outcome).await.map(Some)
        }
    }

    /// Waits for the next signal. The value of the outcome is null after the deadline.
    async fn next_signal<T: DeserializeOwned>(
        &self,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<Outcome, Error> {
        let check: Check =
            |value, is_sealed| without_content(value.decode::<T>(), is_sealed).map(drop);
        self.link()
            .own_call(wait_for(self.scope(), name, timeout, check).await)
    }

    async fn decode_signal<T: DeserializeOwned>(&self, outcome: Outcome) -> Result<T, Error> {
        let recorded = outcome.replayed();
        self.scope()
            .run
            .decode(outcome.value, recorded, "invalid signal")
            .await
    }
}

struct Signal {
    value: Result<Decoded, Error>, // the error is a missing key
    time_ms: i64,
}

/// The signals that one run knows.
#[derive(Default)]
pub(crate) struct Signals {
    last: i64, // the number of the newest one
    by_number: HashMap<i64, Signal>,
    untaken: HashMap<String, BTreeSet<i64>>, // by name
    taken: HashSet<i64>,
    envelopes: HashSet<String>,
    on_put_back: Arc<Notify>,
    waits: Arc<Waits>,
}

impl Signals {
    /// The signal of a call that the function has dropped is free again.
    pub fn new(rows: &[Arc<Row>], journal: &Journal, waits: Arc<Waits>) -> Self {
        let dropped = journal
            .records
            .values()
            .filter(|record| record.dropped.is_some());
        let unread = HashSet::<i64>::from_iter(
            dropped
                .flat_map(|record| &record.rows)
                .map(|row| row.number),
        );
        let is_read = |row: &&Arc<Row>| {
            row.kind == SIGNAL && row.reference != NO_SIGNAL && !unread.contains(&row.number)
        };
        Self {
            taken: rows
                .iter()
                .filter(is_read)
                .map(|row| row.reference)
                .collect(),
            waits,
            ..Self::default()
        }
    }

    pub fn is_read(&self, number: i64) -> bool {
        self.taken.contains(&number)
    }

    /// The function has not received the outcome in this row.
    pub fn put_back(&mut self, row: &Row) {
        if row.kind == SIGNAL
            && self.taken.remove(&row.reference)
            && self.by_number.contains_key(&row.reference)
        {
            self.untaken
                .entry(row.name.clone())
                .or_default()
                .insert(row.reference);
            self.on_put_back.notify_waiters();
            self.waits.postpone_end();
        }
    }

    /// A snapshot has replaced its row.
    pub fn forget(&mut self, number: i64) {
        if self.taken.remove(&number) {
            self.by_number.remove(&number);
        }
    }

    /// Takes a signal. Returns false if another call has taken it.
    fn take(&mut self, name: &str, number: i64) -> bool {
        number == NO_SIGNAL
            || (self.untaken.entry(name.into()).or_default().remove(&number)
                && self.taken.insert(number))
    }

    /// The number and time of the first one that has arrived in time, and has the right type. `due_ms` is 0 without a deadline.
    fn oldest(
        &self,
        name: &str,
        due_ms: i64,
        check: impl Fn(&Decoded) -> Result<(), Error>,
    ) -> Result<Option<(i64, i64)>, Error> {
        let mut missing_key = None;
        let fits = |number: &i64| {
            let checked = match &self.by_number[number].value {
                Ok(value) => check(value),
                Err(failure) => {
                    missing_key = Some(failure); // it may be forged, so it holds up no later one
                    return false;
                }
            };
            checked
                .inspect_err(|failure| {
                    warn!(
                        "`wait_for` ignores signal {number} of a task: {}",
                        failure.text()
                    )
                })
                .is_ok()
        };
        let number = self
            .untaken
            .get(name)
            .into_iter()
            .flatten()
            .copied()
            .take_while(|number| due_ms == 0 || self.by_number[number].time_ms <= due_ms)
            .find(fits);
        match (number, missing_key) {
            (None, Some(failure)) => Err(failure.clone()),
            _ => Ok(number.map(|number| (number, self.by_number[&number].time_ms))),
        }
    }

    fn add(&mut self, link: &Link, fields: &Value) {
        let (number, name) = (integer(&fields["number"]), text(&fields["name"]));
        if number <= self.last {
            return; // another branch has read it
        }
        self.last = number;
        let value = self.open(link, &name, &fields["value"]).map(Decoded::Json);
        if let Err(failure) = &value
            && missing_keys::reason_of(failure).is_none()
        {
            warn!("signal {number} of a sealed task is ignored: {failure}");
            return;
        }
        let time_ms = integer(&fields["time_ms"]);
        self.by_number.insert(number, Signal { value, time_ms });
        if !self.taken.contains(&number) {
            self.untaken.entry(name).or_default().insert(number);
        }
    }

    /// The plain value. In a sealed task, the caller must have sealed it under this name, and the broker must not repeat it.
    fn open(&mut self, link: &Link, name: &str, value: &Value) -> Result<Value, Error> {
        let Some(head) = link.head() else {
            return Ok(value.clone());
        };
        let seal = TaskSeal {
            address: head.to.clone(),
            id: link.first().sealed_id.clone(),
            agent: link.caller().into(),
        };
        let (content, envelope) = link.sealer().open_value(value, "signal", &seal)?;
        if content["name"] != name || !self.envelopes.insert(envelope.id) {
            return Err(Error::not_sealed("it has another name, or is repeated"));
        }
        Ok(content["value"].clone())
    }
}

async fn wait_for(
    scope: Scope,
    name: &str,
    timeout: Option<Duration>,
    check: Check,
) -> Result<Outcome, Error> {
    check_name(name, "wait_for")?;
    let timeout_ms = timeout
        .map(|timeout| delay_ms(timeout, "wait_for_within"))
        .transpose()?;
    scope.check_wait("wait_for")?;
    scope.run.waits.become_durable();
    let run = scope.run.clone();
    let prepare: Prepare = Box::new(|record, _| {
        Box::pin(value_of(
            run,
            record.rows.last().map_or(NO_SIGNAL, |row| row.reference),
        ))
    });
    let call = Call {
        unseen: true,
        ..scope.call(SIGNAL, name, b"")
    };
    scope
        .run
        .perform(call, Some(prepare), move |call| {
            take_signal(call, check, timeout_ms)
        })
        .await
}

async fn value_of(run: Arc<Run>, number: i64) -> Result<Value, Error> {
    if number == NO_SIGNAL {
        return Ok(Value::Null);
    }
    if number > run.state().signals.last {
        read_all(&run).await?;
    }
    let value = run
        .state()
        .signals
        .by_number
        .get(&number)
        .map(|signal| signal.value.clone().map(result_value));
    value.ok_or_else(|| corrupted("the task does not have a signal that an earlier run has got"))?
}

/// Wait for a new signal, or for the deadline.
async fn take_signal(
    call: Arc<Execution>,
    check: Check,
    timeout_ms: Option<i64>,
) -> Result<(), Error> {
    let (run, name) = (&call.run, &call.record.began.name);
    let mut due_ms = call.record.row_of(WAIT).map(|row| row.due_ms); // 0 without a deadline
    let start = call.wait_start(WAIT);
    call.begin_new_work().await?;
    read_all(run).await?;
    let on_put_back = run.state().signals.on_put_back.clone();
    loop {
        // This precedes the search, so that the call misses no signal that comes back.
        let put_back = on_put_back.notified();
        let (oldest, last) = {
            let signals = &run.state().signals;
            (
                signals.oldest(name, due_ms.unwrap_or_default(), |value| {
                    check(value, run.link.head().is_some())
                })?,
                signals.last,
            )
        };
        let is_over = due_ms.map_or(timeout_ms == Some(0), |due_ms| {
            (1..=run.store.now_ms()).contains(&due_ms)
        });
        match (
            oldest.or(is_over.then_some((NO_SIGNAL, due_ms.unwrap_or_default()))),
            due_ms,
        ) {
            (Some((reference, time_ms)), _) => {
                if reference != NO_SIGNAL {
                    call.yield_to_delivery_pause(run.store.now_ms()).await?;
                }
                call.in_turn(time_ms).await?;
                if run.state().signals.take(name, reference) {
                    Span::record_wait(run, "signal", Some(name), start);
                    call.end_with(Row {
                        reference,
                        ..call.row(SIGNAL)
                    });
                    return Ok(());
                }
            }
            (None, None) => {
                due_ms = Some(
                    call.write(
                        call.row(WAIT),
                        Extras {
                            delay_ms: timeout_ms,
                            ..Extras::default()
                        },
                    )
                    .await?,
                )
            }
            (None, Some(until_ms)) => {
                let wait = Wait {
                    until_ms,
                    signal: name.clone(),
                    signals_after: Arc::new(AtomicI64::new(last)),
                    ..Wait::default()
                };
                let news = either(wait_for_name(run, wait.clone()), put_back);
                let outcome = async { news.await.unwrap_or(Ok(())) };
                call.wait(wait, outcome).await?;
            }
        }
    }
}

/// Return when there is a new signal with this name, or the deadline has passed. Another branch may have read it.
async fn wait_for_name(run: &Run, wait: Wait) -> Result<(), Error> {
    loop {
        let after = {
            let state = run.state();
            let newest = state
                .signals
                .untaken
                .get(&wait.signal)
                .and_then(BTreeSet::last);
            if newest.is_some_and(|number| *number > wait.signals_after.load(Ordering::Relaxed)) {
                return Ok(());
            }
            state.signals.last
        };
        wait.signals_after.store(after, Ordering::Relaxed);
        let remaining = match wait.until_ms {
            0 => TASK_WAIT,
            until_ms => Duration::from_millis(
                (until_ms - run.store.now_ms())
                    .try_into()
                    .unwrap_or_default(),
            ),
        };
        let has_more = read(run, after, remaining.min(TASK_WAIT)).await?;
        if remaining.is_zero() && !has_more {
            return Ok(());
        }
    }
}

async fn read_all(run: &Run) -> Result<(), Error> {
    let _work = run.waits.enter().await?;
    loop {
        let after = run.state().signals.last;
        if !read(run, after, Duration::ZERO).await? {
            return Ok(());
        }
    }
}

/// Read the next page. Returns whether there is a further one.
async fn read(run: &Run, after: i64, wait: Duration) -> Result<bool, Error> {
    let fields = json!({"after": after, "max_wait_ms": milliseconds(wait)});
    let reply = run
        .link
        .read("TASK.SIGNALS", &run.store.name, fields, wait)
        .await?;
    run.store.on_reply(&reply);
    run.link.note_pause(&reply);
    let mut state = run.state();
    list(&reply["signals"])
        .iter()
        .for_each(|fields| state.signals.add(&run.link, fields));
    Ok(reply["more"] == true)
}
