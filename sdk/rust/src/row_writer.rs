//! Stores the rows of a run in their order. One request is in flight, with all rows that have collected.

use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::calls::Execution;
use crate::errors::Error;
use crate::replay::calls::CallId;
use crate::replay::journal::Event;
use crate::rows::{CALLS, Row};
use crate::run::{Run, State};
use crate::scope::StepScope;
use crate::step_store::Extras;

const EVENTS_MAX: usize = 100; // in one row
const RUNNING_NAMES_MAX: usize = 16;
const RUNNING_AFTER: Duration = Duration::from_secs(1); // a shorter step is not worth a request

/// A row that waits for its request.
#[derive(Default)]
pub(crate) struct Queued {
    pub row: Row,
    pub extras: Extras,
    pub call: Option<CallId>,
    pub is_outcome: bool,
}

impl From<Row> for Queued {
    fn from(row: Row) -> Self {
        Self {
            row,
            ..Self::default()
        }
    }
}

#[derive(Default)]
pub(crate) struct Writer {
    pub queue: Vec<Queued>,
    /// The tries that have not returned, with the names of their steps. A thread can keep one whose future is dropped.
    pub running: Vec<(String, Weak<StepScope>)>,
    /// The broker does not have their outcomes, and may never need them.
    pub deferred: HashSet<CallId>,
    due_ms: HashMap<CallId, i64>, // for `Execution::write`
}

impl Writer {
    pub fn running_names(&mut self) -> Vec<String> {
        self.running.retain(|(_, step)| step.strong_count() > 0);
        self.running
            .iter()
            .take(RUNNING_NAMES_MAX)
            .map(|(name, _)| name.clone())
            .collect()
    }
}

impl State {
    /// Give a row the events since the previous one.
    pub fn enqueue(&mut self, mut added: Queued) {
        if let Some(call) = added.call {
            self.machine.wrote(call, Arc::new(added.row.clone()));
        }
        added.row.order = take(&mut self.machine.events);
        while added.row.order.len() > EVENTS_MAX {
            let order = added.row.order.drain(..EVENTS_MAX / 2).collect(); // the last two can belong to the row
            self.writer.queue.push(
                Row {
                    order,
                    ..Row::new(CALLS, CALLS)
                }
                .into(),
            );
        }
        self.writer.queue.push(added);
    }

    /// Handles a row that is stored.
    fn on_stored(
        &mut self,
        Queued {
            row,
            call,
            is_outcome,
            ..
        }: Queued,
    ) {
        match call {
            Some(call) if is_outcome => {
                self.machine.stored(call);
                self.writer.deferred.remove(&call);
            }
            Some(call) => self.writer.due_ms.extend([(call, row.due_ms)]),
            None => {}
        }
        self.snapshot.on_stored(&row);
        self.rows.push(Arc::new(Row {
            value: json!({"node": row.value["node"]}),
            ..row
        })); // only `save` reads it
    }

    /// Replace an outcome by the error of the broker, such as that of its content policy. `None` if this is not possible.
    fn on_refused(&mut self, refused: &mut Queued, failure: &Error) -> Option<()> {
        let is_final = matches!(
            failure,
            Error::Request(_) | Error::Forbidden(_) | Error::NotFound(_)
        );
        let call = refused
            .call
            .filter(|_| is_final && refused.is_outcome && refused.row.kind != CALLS)?;
        self.dispatcher.slots.get_mut(&call)?.error = Some(failure.clone());
        let ended = self.machine.record_mut(call)?.ended.as_mut()?;
        (ended.error, ended.is_final) = (true, false);
        let mut order = take(&mut refused.row.order);
        *order
            .iter_mut()
            .rfind(|event| matches!(event, Event::End(_)))? = Event::End(*ended);
        refused.row = Row {
            order,
            value: json!({"exception": failure.stored()}),
            ..Row::new(CALLS, CALLS)
        };
        refused.extras = Extras::default();
        Some(())
    }
}

impl Execution {
    /// Store a row that is not the outcome. Returns its `due_ms`.
    pub async fn write(&self, row: Row, extras: Extras) -> Result<i64, Error> {
        self.run.state().enqueue(Queued {
            row,
            extras,
            call: Some(self.id),
            is_outcome: false,
        });
        self.run.flush().await?;
        Ok(self
            .run
            .state()
            .writer
            .due_ms
            .remove(&self.id)
            .unwrap_or_default())
    }

    /// Store the outcome. Without a row, it travels with the next one.
    pub fn end(&self, row: Option<Row>, extras: Extras, error: Option<Error>) {
        // A task can wait for days with `RetryLater`. Its rows are needed only if the function continues.
        let is_deferred =
            row.is_none() || matches!(error, Some(Error::RetryLater(_))) || !self.run.stores_rows();
        let is_final = row
            .as_ref()
            .is_some_and(|row| row.value.get("state").is_some());
        self.run.change(|state| {
            if !state.machine.open.contains(&self.id) {
                return row.iter().for_each(|row| state.signals.put_back(row)); // the function has just dropped the call
            }
            state.machine.end(self.id, error.is_some(), is_final);
            if let Some(row) = row {
                state.enqueue(Queued {
                    row,
                    extras,
                    call: Some(self.id),
                    is_outcome: true,
                });
            }
            if is_deferred {
                state.machine.stored(self.id);
                state
                    .writer
                    .deferred
                    .extend(error.as_ref().map(|_| self.id));
            }
            let work = Some(self.run.waits.work());
            state
                .dispatcher
                .slots
                .entry(self.id)
                .and_modify(|slot| (slot.error, slot.work) = (error, work));
        });
        if !is_deferred {
            self.run.begin_flush();
        }
    }

    pub fn end_with(&self, row: Row) {
        self.end(Some(row), Extras::default(), None);
    }

    pub fn end_with_error(&self, failure: Error, mut row: Row, extras: Extras) {
        row.value["exception"] = self.run.link.raised.stored(&failure);
        self.end(Some(row), extras, Some(failure));
    }
}

impl Run {
    fn stores_rows(&self) -> bool {
        self.waits.is_durable() && !self.is_dry
    }

    /// Stores all rows, and the events that no row has taken.
    pub async fn flush_events(self: &Arc<Self>) -> Result<(), Error> {
        if !self.state().machine.events.is_empty() {
            self.state().enqueue(Row::new(CALLS, CALLS).into());
        }
        self.flush().await
    }

    /// Return when the broker has all rows.
    pub async fn flush(self: &Arc<Self>) -> Result<(), Error> {
        if self.stores_rows() {
            self.begin_flush()
                .await
                .map_err(|_| Error::canceled("the runtime has ended"))?;
        }
        self.state().aborted.clone().map_or(Ok(()), Err)
    }

    /// This continues if the function drops the future of its call.
    fn begin_flush(self: &Arc<Self>) -> JoinHandle<()> {
        let (run, work) = (self.clone(), self.waits.work());
        tokio::spawn(async move {
            let (_work, _storing) = (work, run.storing.lock().await);
            if let Err(failure) = run.store_queue().await {
                run.change(|state| state.aborted = Some(failure));
            }
        })
    }

    async fn store_queue(&self) -> Result<(), Error> {
        self.state().aborted.clone().map_or(Ok(()), Err)?;
        let mut rows = take(&mut self.state().writer.queue);
        let mut limit = rows.len();
        while !rows.is_empty() {
            limit = limit.min(rows.len());
            match self.link.own_call(self.store.add(&mut rows[..limit]).await) {
                Ok(count) => {
                    self.change(|state| {
                        rows.drain(..count)
                            .for_each(|stored| state.on_stored(stored))
                    });
                }
                Err(_) if limit > 1 => limit = 1, // which one has the broker refused?
                Err(failure) => self
                    .state()
                    .on_refused(&mut rows[0], &failure)
                    .ok_or(failure)?,
            }
        }
        Ok(())
    }

    /// Put the running steps into the status of the task, when the caller has been running for a while.
    pub async fn show_running(self: Arc<Self>) {
        sleep(RUNNING_AFTER).await;
        tokio::spawn(async move {
            let _storing = self.storing.lock().await;
            let names = self.state().writer.running_names();
            if !names.is_empty() && !self.waits.is_closed() {
                let _ = self.link.update(json!({"running": names})).await; // it is only for people
            }
        });
    }
}
