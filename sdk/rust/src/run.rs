//! One run of a function: what its calls share, and how it begins and ends.
//!
//! A run is *durable* if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
//! and ends when it only waits. docs/design/replay.md#runs has the reasons.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::json;
use tokio::sync::Notify;

use crate::answers::Answered;
use crate::dispatcher::{Dispatcher, Sight};
use crate::draining::LongestStep;
use crate::errors::{Error, Failure, verdict};
use crate::forms::gates::Gate;
use crate::inspection::branches::{Branches, FunctionWaker, separate_jobs};
use crate::inspection::ordering::Ordering;
use crate::keys::hex_digest;
use crate::panics::{Panic, caught};
use crate::replay::calls::{CallId, Difference, Mismatch};
use crate::replay::index::may_start_from_top;
use crate::replay::journal::{Began, Journal};
use crate::replay::machine::Machine;
use crate::retry::either;
use crate::row_writer::Writer;
use crate::rows::{CLEANUP, Row, STEP, WARNING};
use crate::saves::{Saves, is_save};
use crate::sends::{Outgoing, SentMessages, send_items};
use crate::snapshots::{Asked, Occasion, Snapshot, load_snapshot};
use crate::step_store::StepStore;
use crate::steps::Plan;
use crate::subtasks::Children;
use crate::task_link::{Link, Stopped};
use crate::task_signals::Signals;
use crate::waits::{Wait, Waits, first_question, wait_fields};

const FINISH: Duration = Duration::from_secs(60); // after an error in one branch, for the steps of the others
const BUSY: Duration = Duration::from_secs(30); // for IO outside steps, while another branch listens for a signal

const CUT_OFF: &str = "the task is suspended while a branch may wait outside steps. Unless it waits for another branch, it cannot \
    continue before a signal or a sleep ends: put its work into a step. \
    For a time limit, use `task.timeout`";
const NATIVE_TIMEOUT: &str = "the task is suspended while its function also waits outside steps. \
    If that is a timeout of tokio, it cannot fire: use `task.timeout(name, duration, block)`";

pub(crate) struct Run {
    pub link: Arc<Link>,
    /// The id of the task as the function sees it. In a clean-up, it is that of the first task.
    pub id: String,
    pub store: StepStore,
    pub waits: Arc<Waits>,
    /// The run executes and stores nothing. It collects a clean-up, or checks a replay.
    pub is_dry: bool,
    pub waker: Arc<FunctionWaker>,
    /// Wakes the dispatcher.
    pub changed: Notify,
    /// The lock for the request with rows.
    pub storing: tokio::sync::Mutex<()>,
    pub saving: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    pub machine: Machine,
    pub dispatcher: Dispatcher,
    pub branches: Branches,
    pub ordering: Ordering,
    pub writer: Writer,
    /// The rows that the broker has.
    pub rows: Vec<Arc<Row>>,
    pub snapshot: Snapshot,
    pub saves: Saves,
    pub sends: Vec<Outgoing>,
    pub sent: SentMessages,
    pub signals: Signals,
    pub children: Children,
    /// The registered clean-ups. Only a run that collects keeps them.
    pub cleanups: Vec<(CallId, Plan<'static>)>,
    pub warned: HashSet<String>,
    pub paused: Option<Box<Mismatch>>,
    /// The journal cannot be written, so the attempt fails.
    pub aborted: Option<Error>,
    /// The worker drains, so another one continues.
    pub is_released: bool,
    /// The `RetryLater` with which the worker gives the task back instead of its question.
    pub release: Option<Error>,
    /// By the name of the question. "" has the latest of all.
    pub last_answers: HashMap<String, Answered>,
    /// The gates of the fan-outs and timeouts that have begun, and not ended.
    pub open_forms: Vec<Arc<Gate>>,
    pub longest_step: LongestStep,
}

impl State {
    pub fn has_cleanup(&self) -> bool {
        self.rows.iter().any(|row| row.kind == CLEANUP)
    }
}

/// Ends a run, also if the worker is dropped.
struct Closing<'a>(&'a Arc<Run>);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.waits.close();
        self.0.on_closed();
    }
}

impl Run {
    /// Get what earlier runs have stored. The error is NOT_SEALED if the message and the snapshot do not belong together.
    pub async fn load(link: &Arc<Link>) -> Result<Arc<Self>, Error> {
        let (mut store, mut snapshot) = (StepStore::new(link, &link.task), Snapshot::default());
        if link.head().is_some() || (!link.task.is_empty() && link.current.attempt != 1) {
            snapshot = Box::pin(load_snapshot(link)).await?; // in a box, because each run moves this future
        }
        let rows = if snapshot.has_rows {
            Box::pin(store.load()).await?
        } else {
            Vec::new()
        };
        Ok(Self::new(link, store, rows, snapshot, false))
    }

    pub fn new(
        link: &Arc<Link>,
        store: StepStore,
        rows: Vec<Arc<Row>>,
        mut snapshot: Snapshot,
        is_dry: bool,
    ) -> Arc<Self> {
        let (options, waits) = (&link.consumer.options, Arc::new(Waits::default()));
        if is_dry || !rows.is_empty() {
            waits.become_durable();
        }
        // The snapshot can have answers that are rows too: the previous run has stored them, and has not written it again.
        rows.iter().for_each(|row| snapshot.on_stored(row));
        let mut journal = Journal::new(&rows, snapshot.floor, store.retried_at, store.corrected_at);
        if is_dry && !link.is_for_check {
            journal.restore_errors_before_cleanup();
        }
        let mut machine = Machine::new(
            journal,
            options.strict == Some(true),
            options.version.as_deref().unwrap_or_default(),
        );
        machine.matcher.index.starts_from_top = may_start_from_top(
            machine
                .journal()
                .records
                .values()
                .chain(&snapshot.new_answers()),
        );
        if store.has_corrected_input {
            // A yes to "Pay 5?" must not approve "Pay 5000?".
            machine.matcher.lockstep.on_diverged();
        }
        machine.has_corrected_input = store.has_corrected_input || store.corrected_at > 0;
        let state = State {
            ordering: Ordering::new(machine.journal()),
            signals: Signals::new(&rows, machine.journal(), waits.clone()),
            sent: SentMessages::new(&rows, snapshot.floor),
            saves: Saves::new(
                rows.iter()
                    .rfind(|row| is_save(row))
                    .map_or(0, |row| row.number)
                    .max(snapshot.floor),
            ),
            warned: rows
                .iter()
                .filter(|row| row.kind == WARNING)
                .map(|row| row.error.clone())
                .collect(),
            machine,
            rows,
            snapshot,
            ..State::default()
        };
        let id = if is_dry {
            format!("{}/{}", link.address(), store.name)
        } else {
            link.current.task.clone()
        };
        let (waker, changed, storing, saving) = Default::default();
        Arc::new(Self {
            link: link.clone(),
            id,
            store,
            waits,
            is_dry,
            waker,
            changed,
            storing,
            saving,
            state: Mutex::new(state),
        })
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Hides the names and inputs of a sealed task.
    pub fn secret(&self) -> &str {
        &self.link.first().sealed_id
    }

    /// What the broker and the log may know of an error.
    pub fn public_text<'a>(&self, text: &'a str) -> &'a str {
        if self.link.head().is_some() {
            "no text, because the message is sealed"
        } else {
            text
        }
    }

    /// Whether the function passes code that an earlier run has passed, and whose progress is known.
    pub fn is_repeating(&self) -> bool {
        self.is_dry || (self.waits.is_durable() && self.state().machine.is_behind())
    }

    /// Whether a run without a journal passes code before a question that has its answer.
    pub fn is_before_answer(&self) -> bool {
        let is_ahead = |answer: &Asked| !answer.is_used && !answer.is_saved;
        !self.waits.is_durable() && self.state().snapshot.answers.iter().any(is_ahead)
    }

    /// Names a call for other systems: the same text in each run, and another one for each call.
    pub fn stable_key(&self, call: &Began) -> String {
        let (task, round, floor) = (
            &self.link.current.task,
            self.store.round,
            self.state().saves.key_floor,
        );
        hex_digest(
            format!("{task}\n{round}\n{floor}\n{}\n{}", call.name, call.key).as_bytes(),
            32,
        )
    }

    /// Wait for the end of the run.
    pub async fn halt(&self) -> Error {
        let Err(reason) = self.waits.wait::<!>(Wait::default(), pending()).await;
        reason
    }

    // --- The end of the function ------------------------------------------------------------------------------------

    /// Run the function until it ends. `None` means that the broker has the task back, and that the future is dropped.
    pub async fn execute<T>(
        self: &Arc<Self>,
        function: impl Future<Output = Result<T, Failure>>,
    ) -> Option<Result<T, Failure>> {
        let _closing = Closing(self);
        let mut ending = pin!(self.end_when_idle());
        let dispatching = async {
            let failure = self.dispatch().await;
            self.state().aborted.get_or_insert(failure);
        };
        let mut result = either(
            either(self.waker.around(function), dispatching),
            &mut ending,
        )
        .await
        .flatten();
        if result.is_some() && either(self.waits.finish(), ending).await.is_none() {
            result = None;
        }
        if !self.waits.is_durable() && result.is_some() {
            return result;
        }
        Box::pin(self.conclude(result)).await
    }

    async fn conclude<T>(
        self: &Arc<Self>,
        result: Option<Result<T, Failure>>,
    ) -> Option<Result<T, Failure>> {
        self.waits.close();
        self.on_closed();
        let result = match result {
            _ if self.state().paused.is_some() => None,
            Some(Ok(result)) => self.on_completed().await.map(|()| Ok(result)),
            Some(Err(failure)) => Some(Err(self.on_failed(failure).await)),
            None if self.state().is_released => {
                Some(Err(
                    Error::retry_later(Duration::ZERO, "the worker stops").into()
                ))
            }
            None => self.state().release.take().map(|later| Err(later.into())),
        };
        if self.state().paused.is_some() && !self.is_dry {
            return self.pause().await.err().map(|later| Err(later.into()));
        }
        self.state()
            .aborted
            .clone()
            .map(|failure| Err(failure.into()))
            .or(result)
    }

    async fn on_completed(self: &Arc<Self>) -> Option<()> {
        {
            let mut state = self.state();
            let result = state.machine.complete();
            state.or_pause(result)?;
            self.keep_warnings(&mut state);
        }
        self.flush().await.ok()
    }

    /// Decide which errors of calls the next attempt gets again.
    async fn on_failed(self: &Arc<Self>, failure: Failure) -> Failure {
        let text = caught(self.link.head().is_some(), || verdict(&*failure).1).unwrap_or_default();
        let ends_task = self.ends_task(&failure) || self.link.is_invalid_call(&text);
        if self.state().has_cleanup() {
            self.waits.wait_for_work(Duration::MAX).await; // it must not overtake the step that it undoes
        } else if !ends_task {
            self.waits.wait_for_work(FINISH).await;
        }
        let kind = caught(self.link.head().is_some(), || verdict(&*failure).0);
        let is_later = matches!(kind, Ok(Some(Error::RetryLater(_))));
        let (needs_row, is_handled, notice) = {
            let State {
                machine,
                dispatcher,
                paused,
                writer,
                children,
                ..
            } = &mut *self.state();
            if is_later {
                // Its reason names a failed step by the text of the error.
                (dispatcher.failed.iter())
                    .filter(|(_, error)| matches!(error, Error::StepFailed(_)))
                    .for_each(|(_, error)| self.link.raised.add(error.text()));
            }
            if let Some(missing) = machine.missing() {
                let is_misfit = children
                    .misfit
                    .as_ref()
                    .is_some_and(|misfit| text.contains(misfit));
                let is_new_failure = self.link.is_for_check
                    || (ends_task && machine.version != machine.journal().version);
                if failure.is::<Panic>() || is_misfit || is_new_failure {
                    paused.get_or_insert(
                        Difference::Raised
                            .between(Some(missing), None)
                            .because(self.public_text(&text)),
                    );
                }
                return failure;
            }
            // Types like `anyhow::Error` show only the text of their cause.
            let causes = dispatcher
                .failed
                .iter()
                .filter(|(_, error)| text.contains(&error.to_string()));
            let is_of_call = causes
                .clone()
                .any(|(_, error)| matches!(error, Error::RetryLater(_)));
            let defers = is_later && !is_of_call;
            let named = named_causes(machine, causes.clone());
            let causes = Vec::from_iter(causes.map(|(call, _)| *call));
            if !causes.is_empty() {
                separate_jobs(machine);
            }
            let again = machine.fail(&causes, defers.then_some(named.as_slice()));
            let notice = machine.retry_notice(&again, defers, self.link.current.attempt);
            let is_of_step = causes
                .iter()
                .filter_map(|call| machine.record(*call))
                .any(|record| record.began.kind == STEP);
            (
                notice.is_some() || again.iter().any(|call| !writer.deferred.contains(call)),
                is_of_step && again.is_empty(),
                notice,
            )
        };
        if let Some(notice) = notice {
            self.state().keep_warning(notice.code, notice.text);
        }
        if needs_row {
            let _ = self.flush_events().await; // `conclude` reports the error
        }
        drop(self.storing.lock().await); // the broker accepts no row after the end
        let advice = "the function has continued after this error, so the step cannot run again. Give it `attempts` to retry it first";
        if is_handled && !ends_task {
            let reason = format!("{text:.200}: {advice}"); // the advice must fit into a reason
            self.link.raised.noted(Error::task_failed(reason)).into()
        } else {
            failure
        }
    }

    /// Whether the error of a function is `TaskFailed`, or contains it.
    pub fn ends_task(&self, failure: &Failure) -> bool {
        matches!(
            caught(self.link.head().is_some(), || verdict(&**failure)),
            Ok((Some(Error::TaskFailed { .. }), _))
        )
    }

    // --- Suspension -------------------------------------------------------------------------------------------------

    async fn end_when_idle(self: &Arc<Self>) {
        loop {
            let waits = self
                .waits
                .begin_end(|waits| Box::pin(self.patience(waits)))
                .await;
            if self.is_dry || self.state().paused.is_some() {
                return;
            }
            self.warn_of_other_futures(&waits);
            if Box::pin(self.flush_events()).await.is_err() || self.state().is_released {
                return;
            }
            let handed_over =
                match Box::pin(self.release_unless_enforced(first_question(&waits))).await {
                    Ok(true) => return,
                    Ok(false) => Box::pin(self.hand_over(&waits)).await,
                    Err(failure) => Err(failure),
                };
            match handed_over {
                Ok(()) => return self.link.stop(Stopped::Suspended),
                Err(refusal) => self.waits.on_refused(&refusal),
            }
        }
    }

    /// A suspension drops all futures of the function, also those that are no calls.
    fn warn_of_other_futures(&self, waits: &[Wait]) {
        let sight = self.sight();
        let mut state = self.state();
        if sight < Sight::Collection || state.is_released {
            return;
        }
        let ends_soon = waits
            .iter()
            .any(|wait| wait.question.is_some() || !wait.child.is_empty());
        // With several calls, or a spawned one, the other future is usually a lock or a handle.
        let has_one_wait = waits.iter().filter(|wait| !wait.is_timer).count() == 1;
        let is_direct = state.dispatcher.slots.values().all(|slot| slot.is_direct);
        if !ends_soon {
            state.keep_warning("suspended", CUT_OFF.into());
        } else if has_one_wait && is_direct {
            state.keep_warning("timeout", NATIVE_TIMEOUT.into());
        }
    }

    /// How long the run stays if only these waits remain.
    async fn patience(&self, waits: Vec<Wait>) -> Duration {
        let (linger, asks) = (
            self.link.client().core.linger,
            first_question(&waits).is_some(),
        );
        let is_paused = self.state().paused.is_some();
        if is_paused || self.state().is_released {
            return Duration::ZERO;
        }
        let may_never_end = !asks
            && waits.iter().all(|wait| wait.child.is_empty())
            && waits.iter().any(|wait| !wait.signal.is_empty());
        match self.sight() {
            Sight::Other if may_never_end => BUSY,
            Sight::Other | Sight::Collection => linger,
            _ if asks || self.is_dry || self.link.consumer.is_stopping.happened() => Duration::ZERO,
            _ if self
                .link
                .read_queue()
                .await
                .is_ok_and(|queue| queue["backlog"] == true) =>
            {
                Duration::ZERO
            }
            _ => linger,
        }
    }

    /// Give the task back to the broker, with what it waits for. Of several questions, the next runs ask the others.
    async fn hand_over(self: &Arc<Self>, waits: &[Wait]) -> Result<(), Error> {
        self.link.flush_output().await;
        let (asked, sends) = (first_question(waits), self.take_sends());
        let mut fields = json!({"sends": send_items(&sends)});
        if self.waits.is_durable() {
            let rows = sends
                .iter()
                .filter_map(Outgoing::row)
                .map(|row| self.store.item(&row));
            fields["steps"] =
                json!(Some(rows.collect::<Result<Vec<_>, _>>()?).filter(|rows| !rows.is_empty()));
            fields["wait"] = wait_fields(waits);
        }
        {
            let snapshot = &self.state().snapshot;
            if let Some(mut asked) = asked.cloned() {
                // A JavaScript caller of release 0.7 cannot answer a sealed question with a key.
                // The key matters only if another wait can resume the task meanwhile.
                let can_be_interrupted =
                    !fields["wait"].is_null() || snapshot.interrupted.is_some();
                if !self.store.has_journal() {
                    asked.call = 0;
                } else if can_be_interrupted || self.link.head().is_none() {
                    fields["question_key"] = asked.key(self.store.round).into();
                }
                fields["state"] = "input-required".into();
                (fields["event"], fields["ask"]) = (asked.question.clone(), asked.rules.clone());
                fields["snapshot"] = snapshot.next(
                    &snapshot.value,
                    Some(self.link.first()),
                    Occasion::Question(&asked),
                );
            } else if snapshot.is_record {
                // The next run gets the first message, and no answer.
                fields["snapshot"] = snapshot.next(&snapshot.value, None, Occasion::Wait);
            }
        }
        let sealed_id = asked.and_then(|asked| asked.sealed_id.as_deref());
        self.link
            .update_with_id(fields, sealed_id)
            .await
            .inspect_err(|_| drop(self.state().sends.splice(..0, sends)))
    }
}

/// The causes that a `RetryLater` names. It names no error whose text is part of a later one,
/// because the earlier one can have a fallback that has succeeded.
fn named_causes<'a>(
    machine: &Machine,
    causes: impl DoubleEndedIterator<Item = &'a (CallId, Error)>,
) -> Vec<CallId> {
    let (mut named, mut taken) = (Vec::new(), HashSet::<&str>::new());
    for (id, error) in causes.rev() {
        if !taken.iter().any(|later| later.contains(error.text())) {
            named.push(*id);
        }
        // A fan-out passes on the error of its item.
        if machine.calls.get(id).is_some_and(|call| !call.is_decision) {
            taken.insert(error.text());
        }
    }
    named
}
