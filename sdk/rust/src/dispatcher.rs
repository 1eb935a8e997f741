//! Connects the calls of a function with the state machine. It runs between the polls of the function, in the same tokio task.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{sleep, timeout};

use crate::calls::Execution;
use crate::errors::Error;
use crate::inspection::ordering::OpenCalls;
use crate::replay::calls::{Call, CallId, OrPause};
use crate::replay::journal::Record;
use crate::retry::either;
use crate::rows::{ANSWER, RESULT, SIGNAL, SLEEP, STEP};
use crate::run::{Run, State};
use crate::steps::Pending;
use crate::waits::Work;

const QUIET_TURNS: usize = 2; // of the runtime, in which nothing wakes the function
const TURNS_MAX: usize = 64; // a step that streams can wake it in each one
const REACTION: Duration = Duration::from_millis(1); // for a spawned task to pass an outcome on
const REACTIONS_MAX: usize = 50; // for it to wake up
const TWIN_WAIT: Duration = Duration::from_secs(1); // for an equal call of another branch

/// Gets what the value of a row needs, before later outcomes can pass it.
pub(crate) type Prepare = Box<dyn FnOnce(Record, Value) -> Pending<'static, Value> + Send>;

/// How the work of a call begins.
pub(crate) enum Start {
    Wake(oneshot::Sender<Arc<Execution>>),
    Spawn(Box<dyn FnOnce(Arc<Execution>) -> AbortHandle + Send>),
}

/// A call that the function has neither received nor dropped.
#[derive(Default)]
pub(crate) struct Slot {
    pub work: Option<Work>,
    /// The function polls it with its own waker.
    pub is_direct: bool,
    /// The outcome of the call, if this run has made one that is an error.
    pub error: Option<Error>,
    start: Option<Start>,
    prepare: Option<Prepare>,
    outcome: Option<oneshot::Sender<Result<Value, Error>>>,
    task: Option<AbortOnDrop>,
    is_executed: bool,
    /// A task that the function has spawned has made it.
    pub is_spawned: bool,
    pub is_timer: bool,
    pub scope: i64,
}

impl Slot {
    pub fn new(
        start: Start,
        prepare: Option<Prepare>,
        outcome: oneshot::Sender<Result<Value, Error>>,
        work: Work,
    ) -> Self {
        Self {
            start: Some(start),
            prepare,
            outcome: Some(outcome),
            work: Some(work),
            ..Self::default()
        }
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What the function has done since the machine has last heard of it. The drops at its end never count.
enum News {
    Call(CallId, Box<Call>),
    Drop(CallId, u64),
}

#[derive(Default)]
pub(crate) struct Dispatcher {
    pub slots: BTreeMap<CallId, Slot>,
    /// The calls whose outcomes wait for the function.
    pub delivered: Vec<CallId>,
    /// Waits without a position, by the time of their end.
    pub ended: BTreeMap<(i64, CallId), oneshot::Sender<()>>,
    /// The function has received these errors.
    pub failed: Vec<(CallId, Error)>,
    pub is_saving: bool,
    looking: BTreeSet<CallId>, // waits that do not know yet whether they have ended
    turn: Option<CallId>,      // the wait that gets the next position
    news: Vec<News>,
    count: CallId,
    is_detached: bool, // it runs in a task of its own
}

impl Dispatcher {
    /// The open calls that the machine has not heard of yet.
    pub fn new_calls(&self) -> impl Iterator<Item = &Call> {
        self.news.iter().filter_map(|news| match news {
            News::Call(id, call) if self.slots.contains_key(id) => Some(&**call),
            _ => None,
        })
    }

    pub fn stop_waiting(&mut self, call: CallId) {
        self.looking.remove(&call);
        self.turn.take_if(|turn| *turn == call);
    }

    fn next_turn(&mut self) {
        while self.turn.is_none() && self.looking.is_empty() {
            let Some(((_, call), turn)) = self.ended.pop_first() else {
                return;
            };
            self.turn = (self.slots.contains_key(&call) && turn.send(()).is_ok()).then_some(call);
        }
    }

    fn remove(&mut self, call: CallId) -> Option<Slot> {
        self.stop_waiting(call);
        self.delivered.retain(|each| *each != call);
        self.slots.remove(&call)
    }

    /// `futures`: for how many the function waits.
    pub fn sight(&self, futures: usize) -> Sight {
        let direct = self.slots.values().filter(|slot| slot.is_direct).count();
        let has_collection = self
            .slots
            .values()
            .any(|slot| !slot.is_direct && !slot.is_spawned);
        match futures.saturating_sub(direct) {
            0 if self.slots.len() == 1 => Sight::Sequential,
            0 => Sight::OnlyCalls,
            1 if has_collection => Sight::Collection,
            _ => Sight::Other,
        }
    }
}

/// What a function waits for.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(crate) enum Sight {
    /// One call.
    Sequential,
    OnlyCalls,
    /// Something like `FuturesUnordered`, which has its own wakers.
    Collection,
    /// Anything else, including IO, a lock or a spawned task.
    Other,
}

enum Decision {
    Deliver(CallId),
    StallAfter(Duration),
    /// A running step can still lead to the expected call, so the replay does not stall.
    AwaitTwins,
    Nothing,
}

impl State {
    /// Returns whether this run has done the work of the call.
    pub fn on_received(&mut self, id: CallId, error: Option<&Error>) -> bool {
        let slot = self.dispatcher.remove(id).unwrap_or_default();
        if let Some(call) = self.machine.calls.get(&id) {
            self.branches.on_received(id, call);
            self.dispatcher
                .failed
                .extend(error.map(|error| (id, error.clone())));
        }
        slot.is_executed
    }

    /// The caller drops the slot without the lock.
    pub fn on_dropped(&mut self, call: CallId) -> Option<Slot> {
        let slot = self.dispatcher.remove(call)?;
        self.dispatcher
            .news
            .push(News::Drop(call, self.branches.drop_late_ms()));
        Some(slot)
    }

    /// Tell the machine the news.
    pub fn catch_up(&mut self, sight: Sight) {
        if self.dispatcher.news.is_empty() {
            return;
        }
        let open = self.open_calls();
        if self.has_other_twins() {
            self.machine.on_timing();
        }
        for news in take(&mut self.dispatcher.news) {
            let result = match news {
                News::Call(id, call) => self.on_call(id, *call, sight, &open),
                News::Drop(call, late_ms) => {
                    let unread = self
                        .machine
                        .record(call)
                        .filter(|record| record.dropped.is_none());
                    unread
                        .and_then(|record| record.row_of(SIGNAL))
                        .inspect(|row| self.signals.put_back(row));
                    self.machine.drop(call, late_ms)
                }
            };
            self.or_pause(result);
        }
    }

    fn on_call(&mut self, id: CallId, mut call: Call, sight: Sight, open: &OpenCalls) -> OrPause {
        self.observe_order(id, &mut call, sight, open);
        let machine = &mut self.machine;
        machine.call(id, call)?;
        if let Some(call) = machine
            .calls
            .get_mut(&id)
            .filter(|_| machine.unplaced.contains(&id))
        {
            call.shuffled = call.began.kind == STEP
                && call.in_sequence()
                && !call.keyed
                && machine.matcher.may_be_other_item(call);
            call.other_item = call.shuffled
                && !(machine.is_strict || machine.has_corrected_input)
                && machine.matcher.is_other_item(call);
        }
        Ok(())
    }

    pub fn or_pause<T>(&mut self, result: OrPause<T>) -> Option<T> {
        result
            .map_err(|mismatch| self.paused.get_or_insert(mismatch))
            .ok()
    }
}

impl Run {
    /// Change the state, and let the dispatcher look at it.
    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.changed.notify_one();
        result
    }

    pub fn add_slot(self: &Arc<Self>, call: Call, slot: Slot) -> CallId {
        let id = self.change(
            |State {
                 dispatcher,
                 branches,
                 ..
             }| {
                dispatcher.count += 1;
                dispatcher.slots.insert(
                    dispatcher.count,
                    Slot {
                        is_spawned: branches.is_spawned(),
                        is_timer: call.origin.is_timer,
                        scope: call.began.scope,
                        ..slot
                    },
                );
                dispatcher
                    .news
                    .push(News::Call(dispatcher.count, call.into()));
                dispatcher.count
            },
        );
        if self.waits.is_closed() {
            self.on_closed();
        }
        id
    }

    /// The calls of a durable run end with it. A function without steps can leave its task to code that continues after it.
    pub fn on_closed(self: &Arc<Self>) {
        let mut state = self.state();
        if self.waits.is_over() || self.link.is_stopped() {
            let _slots = take(&mut state.dispatcher.slots);
            drop(state);
        } else if !state.dispatcher.slots.is_empty()
            && !replace(&mut state.dispatcher.is_detached, true)
        {
            let run = self.clone();
            tokio::spawn(async move { run.dispatch_after_the_end().await });
        }
    }

    async fn dispatch_after_the_end(self: &Arc<Self>) {
        loop {
            let is_aborted = self.dispatch_once().await.is_err();
            let dispatcher = &mut self.state().dispatcher;
            if is_aborted || dispatcher.slots.is_empty() {
                dispatcher.slots.clear();
                dispatcher.is_detached = false;
                return;
            }
        }
    }

    pub fn sight(&self) -> Sight {
        self.state().dispatcher.sight(self.waker.future_count())
    }

    /// This ends only if the journal cannot be read or written.
    pub async fn dispatch(self: &Arc<Self>) -> Error {
        if self.state().dispatcher.count == 0 {
            self.state().branches.is_reacting = false;
            self.changed.notified().await; // most functions make no call
        }
        while self.state().paused.is_none() {
            if let Err(failure) = Box::pin(self.dispatch_once()).await {
                return failure;
            }
        }
        loop {
            self.state()
                .dispatcher
                .slots
                .values_mut()
                .for_each(|slot| (slot.work, slot.task) = (None, None));
            if let Some(failure) = Box::pin(either(self.halt(), self.changed.notified())).await {
                return failure;
            }
        }
    }

    async fn dispatch_once(self: &Arc<Self>) -> Result<(), Error> {
        drop(self.waits.enter().await?);
        let sight = self.settle().await;
        let decision = {
            let mut state = self.state();
            state.aborted.clone().map_or(Ok(()), Err)?;
            state.branches.is_reacting = false;
            state.catch_up(sight);
            let decision = self.decide(&mut state, sight);
            self.keep_warnings(&mut state);
            state.or_pause(decision)
        };
        match decision {
            Some(Decision::Deliver(call)) => self.deliver(call).await?,
            Some(Decision::StallAfter(patience)) => {
                let is_silent = timeout(patience, self.changed.notified()).await.is_err();
                if is_silent {
                    let has_other_futures = self.sight() >= Sight::Collection;
                    let mut state = self.state();
                    let has_spawned = state.dispatcher.slots.values().any(|slot| slot.is_spawned);
                    let result = state.machine.stall(has_other_futures || has_spawned);
                    state.or_pause(result);
                }
            }
            Some(Decision::AwaitTwins) => {
                let is_silent = timeout(TWIN_WAIT, self.changed.notified()).await.is_err();
                if is_silent {
                    let mut state = self.state();
                    let result = state.machine.take_equal_records();
                    state.or_pause(result);
                }
            }
            Some(Decision::Nothing) => self.changed.notified().await,
            None => {}
        }
        Ok(())
    }

    /// Let the function react, until it can only wait.
    async fn settle(&self) -> Sight {
        let mut quiet_turns = 0;
        for _ in 0..TURNS_MAX {
            quiet_turns = if self.waker.is_woken() {
                0
            } else {
                quiet_turns + 1
            };
            if quiet_turns > QUIET_TURNS || (quiet_turns > 0 && self.sight() <= Sight::OnlyCalls) {
                break;
            }
            yield_now().await;
        }
        self.sight()
    }

    fn decide(self: &Arc<Self>, state: &mut State, sight: Sight) -> OrPause<Decision> {
        state.paused.clone().map_or(Ok(()), Err)?;
        while !state.dispatcher.is_saving {
            state.machine.take_positions()?;
            state
                .machine
                .next_executions()?
                .into_iter()
                .for_each(|call| self.start(state, call));
            if let Some(call) = state.machine.next_delivery()? {
                return Ok(Decision::Deliver(call));
            }
            state.dispatcher.next_turn();
            match state.machine.patience_ms() {
                None => break,
                Some(_) if !state.writer.running_names().is_empty() => {
                    return Ok(Decision::AwaitTwins);
                }
                Some(_)
                    if sight == Sight::Sequential
                        && state.machine.missing().is_some_and(|each| each.began.main) =>
                {
                    state.machine.stall(false)?;
                }
                Some(patience_ms) => {
                    return Ok(Decision::StallAfter(Duration::from_millis(patience_ms)));
                }
            }
        }
        Ok(Decision::Nothing)
    }

    fn start(
        self: &Arc<Self>,
        State {
            machine,
            dispatcher,
            ..
        }: &mut State,
        id: CallId,
    ) {
        let (Some(slot), Some(record)) = (dispatcher.slots.get_mut(&id), machine.record(id)) else {
            return;
        };
        if [SLEEP, SIGNAL, ANSWER, RESULT].contains(&&*record.began.kind) {
            dispatcher.looking.insert(id);
        }
        let execution = Arc::new(Execution {
            run: self.clone(),
            id,
            record: record.clone(),
        });
        slot.is_executed = true;
        match slot.start.take() {
            Some(Start::Spawn(spawn)) => slot.task = Some(AbortOnDrop(spawn(execution))),
            Some(Start::Wake(caller)) => {
                slot.work = None; // a step that nobody polls must not keep the run
                drop(caller.send(execution));
            }
            None => {}
        }
    }

    async fn deliver(&self, call: CallId) -> Result<(), Error> {
        let (record, error, prepare, is_spawned) = {
            let State {
                dispatcher,
                machine,
                ..
            } = &mut *self.state();
            let (Some(slot), Some(record)) =
                (dispatcher.slots.get_mut(&call), machine.record(call))
            else {
                return Ok(());
            };
            (
                record.clone(),
                slot.error.take(),
                slot.prepare.take(),
                slot.is_spawned,
            )
        };
        let _work = self.waits.work();
        let result = match error {
            Some(error) => Err(error),
            None => self.outcome_of(record, prepare).await?,
        };
        {
            let dispatcher = &mut self.state().dispatcher;
            dispatcher.stop_waiting(call);
            let Some(slot) = dispatcher.slots.get_mut(&call) else {
                return Ok(());
            };
            drop(slot.outcome.take().map(|caller| caller.send(result)));
            (slot.start, slot.work, slot.is_direct) = (None, None, false);
            dispatcher.delivered.push(call);
        }
        for _ in 0..if is_spawned { REACTIONS_MAX } else { 0 } {
            let has_received = !self.state().dispatcher.delivered.contains(&call);
            sleep(REACTION).await;
            if has_received {
                break;
            }
        }
        Ok(())
    }

    /// The outer error says that the row cannot be read.
    async fn outcome_of(
        &self,
        record: Record,
        prepare: Option<Prepare>,
    ) -> Result<Result<Value, Error>, Error> {
        let value = match record.rows.last() {
            Some(row) => self.store.value(row).await?,
            None => Value::Null,
        };
        Ok(
            match (record.error().zip(Error::restored(&value)), prepare) {
                (Some((ended, failure)), _) => {
                    if ended.is_final && !failure.is_final() {
                        self.link.mark_final(&failure);
                    }
                    // The broker has redacted the reason of a child.
                    if record.began.kind != RESULT {
                        self.link.raised.on_replayed(&failure, &value);
                    }
                    Err(failure)
                }
                (None, Some(prepare)) => prepare(record, value)
                    .await
                    .inspect_err(|failure| self.note_missing_key(failure)),
                (None, None) => Ok(value),
            },
        )
    }
}
