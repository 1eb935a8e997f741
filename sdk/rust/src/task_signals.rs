//! Gives the signals of a task to its function, each to one call of `wait_for`. A row says which signal a call has got.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tracing::warn;

use crate::errors::Error;
use crate::history::{Call, History, Row, SIGNAL, WAIT, check_name};
use crate::reference::damaged;
use crate::run::{Run, State};
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sealing::{TaskSeal, without_content};
use crate::sleeps::delay_ms;
use crate::step_store::Extras;
use crate::task::TASK_WAIT;
use crate::task_link::Link;
use crate::values::Decoded;
use crate::waits::Wait;
use crate::wire::{integer, list, milliseconds, text};

const NO_SIGNAL: i64 = 0;

/// Says why a value does not have the type that a call needs.
type Check = fn(&Decoded, bool) -> Result<(), Error>;

impl RunningTask {
    /// The value of the next signal with this name, from [`Task::signal`](crate::Task::signal). It ignores values of another type.
    ///
    /// The task waits for it without a worker, as in [`sleep`](Self::sleep). A signal that has come early is kept.
    pub async fn wait_for<T: DeserializeOwned>(&self, name: &str) -> Result<T, Error> {
        let changed =
            || Error::task_failed(format!("an earlier run has stopped waiting for the signal {name}: the code has changed"));
        self.typed_signal(name, None).await?.ok_or_else(changed)
    }

    /// The same, but `None` after this time. With zero, it only looks.
    pub async fn wait_for_within<T: DeserializeOwned>(&self, name: &str, timeout: Duration) -> Result<Option<T>, Error> {
        self.typed_signal(name, Some(timeout)).await
    }

    async fn typed_signal<T: DeserializeOwned>(&self, name: &str, timeout: Option<Duration>) -> Result<Option<T>, Error> {
        let check: Check = |value, is_sealed| without_content(value.decode::<T>(), is_sealed).map(drop);
        let value = self.link().own_call(wait_for(self.scope(), name, timeout, check).await)?;
        self.link().own_call(value.map(|value| without_content(value.decode(), self.link().head().is_some())).transpose())
    }
}

struct Signal {
    value: Decoded,
    time_ms: i64,
}

/// The signals that one run knows.
#[derive(Default)]
pub(crate) struct Signals {
    last: i64, // the number of the newest one
    by_number: HashMap<i64, Signal>,
    untaken: HashMap<String, BTreeSet<i64>>, // by name
    taken_earlier: HashSet<i64>,
    envelopes: HashSet<String>,
}

impl Signals {
    fn new(history: &History) -> Self {
        Self {
            taken_earlier: history.rows.iter().filter(|row| row.kind == SIGNAL).map(|row| row.reference).collect(),
            ..Self::default()
        }
    }

    /// Take the oldest one that has arrived in time, and has the right type. `due_ms` is 0 without a deadline.
    fn take(&mut self, name: &str, due_ms: i64, check: impl Fn(&Decoded) -> Result<(), Error>) -> Option<i64> {
        let untaken = self.untaken.get_mut(name)?;
        let fits = |number: &i64| {
            let checked = check(&self.by_number[number].value);
            checked.inspect_err(|failure| warn!("`wait_for` ignores signal {number} of a task: {}", failure.text())).is_ok()
        };
        let number =
            untaken.iter().copied().take_while(|number| due_ms == 0 || self.by_number[number].time_ms <= due_ms).find(fits)?;
        untaken.take(&number)
    }

    fn add(&mut self, link: &Link, fields: &Value) {
        let (number, name) = (integer(&fields["number"]), text(&fields["name"]));
        if number <= self.last {
            return; // another branch has read it
        }
        self.last = number;
        match self.open(link, &name, &fields["value"]) {
            Err(failure) => warn!("signal {number} of a sealed task is ignored: {failure}"),
            Ok(value) => {
                self.by_number.insert(number, Signal { value: Decoded::Json(value), time_ms: integer(&fields["time_ms"]) });
                if !self.taken_earlier.contains(&number) {
                    self.untaken.entry(name).or_default().insert(number);
                }
            }
        }
    }

    /// The plain value. In a sealed task, the caller must have sealed it under this name, and the broker must not repeat it.
    fn open(&mut self, link: &Link, name: &str, value: &Value) -> Result<Value, Error> {
        let Some(head) = link.head() else { return Ok(value.clone()) };
        let seal = TaskSeal { address: head.to.clone(), id: link.first().sealed_id.clone(), agent: link.caller().into() };
        let (content, envelope) = link.sealer().open_value(value, "signal", &seal)?;
        if content["name"] != name || !self.envelopes.insert(envelope.id) {
            return Err(Error::not_sealed("it has another name, or is repeated"));
        }
        Ok(content["value"].clone())
    }
}

impl State {
    fn signals(&mut self) -> &mut Signals {
        self.signals.get_or_insert_with(|| Signals::new(&self.history))
    }
}

async fn wait_for(scope: Scope, name: &str, timeout: Option<Duration>, check: Check) -> Result<Option<Decoded>, Error> {
    check_name(name, "wait_for")?;
    let timeout_ms = timeout.map(|timeout| delay_ms(timeout, "wait_for_within")).transpose()?;
    scope.check_wait("wait_for")?;
    let run = &scope.run;
    run.waits.become_durable();
    let call = run.state().history.call(SIGNAL, name, b"");
    let row = run.find(SIGNAL, &call).await?;
    let begun = run.state().history.take_all(WAIT, &call, row.as_ref());
    let number = match row {
        Some(row) => run.value(&row).await.map(|_| row.reference)?, // checks the seal
        None => {
            let reference = take_signal(run, &call, check, timeout_ms, begun.last().map(|row| row.due_ms)).await?;
            run.record(Row { reference, ..call.row(SIGNAL) }, Extras::default()).await?.reference
        }
    };
    if number == NO_SIGNAL {
        return Ok(None);
    }
    if number > run.state().signals().last {
        read_all(run).await?;
    }
    let value = run.state().signals().by_number.get(&number).map(|signal| signal.value.clone());
    value.map(Some).ok_or_else(|| damaged("the task does not have a signal that an earlier run has got"))
}

/// The number of the signal for a call. `due_ms` is `None` if no run has begun this wait, and 0 if it has no deadline.
async fn take_signal(
    run: &Arc<Run>, call: &Call, check: Check, timeout_ms: Option<i64>, mut due_ms: Option<i64>,
) -> Result<i64, Error> {
    drop(run.begin_new_work().await?);
    read_all(run).await?;
    loop {
        let last = {
            let mut state = run.state();
            let check = |value: &Decoded| check(value, run.link.head().is_some());
            match state.signals().take(&call.name, due_ms.unwrap_or_default(), check) {
                Some(number) => return Ok(number),
                None => state.signals().last,
            }
        };
        match due_ms {
            None if timeout_ms == Some(0) => return Ok(NO_SIGNAL),
            None => {
                due_ms = Some(run.record(call.row(WAIT), Extras { delay_ms: timeout_ms, ..Extras::default() }).await?.due_ms)
            }
            Some(due_ms) if (1..=run.store.now_ms()).contains(&due_ms) => return Ok(NO_SIGNAL),
            Some(until_ms) => {
                let signals_after = Arc::new(AtomicI64::new(last));
                let wait = Wait { until_ms, signal: call.name.clone(), signals_after, ..Wait::default() };
                run.waits.wait(wait.clone(), wait_for_name(run, wait)).await?;
            }
        }
    }
}

/// Return when there is a new signal with this name, or the deadline has passed. Another branch may have read it.
async fn wait_for_name(run: &Run, wait: Wait) -> Result<(), Error> {
    loop {
        let after = {
            let mut state = run.state();
            let newest = state.signals().untaken.get(&wait.signal).and_then(BTreeSet::last);
            if newest.is_some_and(|number| *number > wait.signals_after.load(Ordering::Relaxed)) {
                return Ok(());
            }
            state.signals().last
        };
        wait.signals_after.store(after, Ordering::Relaxed);
        let remaining = match wait.until_ms {
            0 => TASK_WAIT,
            until_ms => Duration::from_millis((until_ms - run.store.now_ms()).try_into().unwrap_or_default()),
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
        let after = run.state().signals().last;
        if !read(run, after, Duration::ZERO).await? {
            return Ok(());
        }
    }
}

/// Read the next page. Returns whether there is a further one.
async fn read(run: &Run, after: i64, wait: Duration) -> Result<bool, Error> {
    let fields = json!({"after": after, "max_wait_ms": milliseconds(wait)});
    let reply = run.link.read("TASK.SIGNALS", &run.store.name, fields, wait).await?;
    run.store.on_reply(&reply);
    let mut state = run.state();
    list(&reply["signals"]).iter().for_each(|fields| state.signals().add(&run.link, fields));
    Ok(reply["more"] == true)
}
