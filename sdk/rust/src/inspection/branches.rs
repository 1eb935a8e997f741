//! What a run can see of the branches of its function, which have no identity in `join!` and `select!`.
//!
//! Outcomes arrive one at a time, so a call belongs to the outcome that has just woken the function. And each future on which the
//! function waits keeps a clone of its waker, so their number shows whether it waits for more than its calls.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread::{self, ThreadId};
use std::time::Instant;

use tokio::task::{Id, try_id};

use crate::replay::calls::{Call, CallId};
use crate::replay::index::{By, Key};
use crate::replay::machine::Machine;
use crate::run::{Run, State};
use crate::running_task::RunningTask;

impl RunningTask {
    /// A handle whose calls belong to a named branch: `tokio::spawn(process(task.branch(&order.id), order))`
    ///
    /// Spawned tasks that make equal calls need it, or an [`input`](crate::Step::input) for each step. So do branches that wait
    /// for IO outside steps. Branches can be nested.
    pub fn branch(&self, name: &str) -> Self {
        Self::new(self.scope().free_branch(name))
    }
}

impl Run {
    /// Await a request that a replay may skip. The next call of this branch has the same cause with and without it.
    pub async fn keeping_cause<T>(&self, request: impl Future<Output = T>) -> T {
        let origin = self
            .state()
            .branches
            .by_task
            .get(&try_id())
            .copied()
            .unwrap_or_default();
        let was_reacting = self.state().branches.is_reacting;
        let result = request.await;
        self.waker.on_recorded_wake();
        self.change(|State { branches, .. }| {
            if !branches.is_spawned() {
                branches.by_task.insert(try_id(), origin);
                branches.is_reacting = was_reacting;
            }
        });
        result
    }
}

/// The waker of a function. It passes each wake on.
///
/// A reaction to an outcome can take several polls, if one branch wakes another, as with a permit.
/// Such a wake comes from inside a poll. Any other comes from IO, a timer or another task.
#[derive(Default)]
pub(crate) struct FunctionWaker {
    outer: Mutex<Option<Waker>>,
    is_woken: AtomicBool,
    previous_future_count: AtomicUsize,
    polling_thread: Mutex<Option<ThreadId>>,
    /// The latest poll has not woken the function again.
    awaits_outside: AtomicBool,
    follows_io: AtomicBool,
}

impl Wake for FunctionWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        if *self.polling_thread.lock().unwrap() == Some(thread::current().id()) {
            self.awaits_outside.store(false, Ordering::Relaxed);
        }
        self.outer
            .lock()
            .unwrap()
            .iter()
            .for_each(Waker::wake_by_ref);
    }
}

impl FunctionWaker {
    pub async fn around<F: Future>(self: &Arc<Self>, function: F) -> F::Output {
        let mut function = pin!(function);
        poll_fn(|context| {
            *self.outer.lock().unwrap() = Some(context.waker().clone());
            self.is_woken.store(false, Ordering::SeqCst);
            if self.awaits_outside.swap(true, Ordering::Relaxed) {
                self.follows_io.store(true, Ordering::Relaxed);
            }
            *self.polling_thread.lock().unwrap() = Some(thread::current().id());
            let poll = function
                .as_mut()
                .poll(&mut Context::from_waker(&self.clone().into()));
            *self.polling_thread.lock().unwrap() = None;
            self.previous_future_count
                .store(self.future_count(), Ordering::Relaxed);
            poll
        })
        .await
    }

    /// Whether the function can continue.
    pub fn is_woken(&self) -> bool {
        self.is_woken.load(Ordering::SeqCst)
    }

    /// Whether something outside the function has woken it since its latest outcome.
    pub fn follows_io(&self) -> bool {
        self.follows_io.load(Ordering::Relaxed)
    }

    /// A replay has the present wake at the same point, so it does not count as IO.
    pub fn on_recorded_wake(&self) {
        self.follows_io.store(false, Ordering::Relaxed);
    }

    /// The number of futures for which the function waits. This is valid between two of its polls.
    pub fn future_count(self: &Arc<Self>) -> usize {
        Arc::strong_count(self) - 1 + usize::from(self.is_woken())
    }

    /// The number of futures for which the function waited before the present poll.
    pub fn previous_future_count(&self) -> usize {
        self.previous_future_count.load(Ordering::Relaxed)
    }

    pub fn is(self: &Arc<Self>, waker: &Waker) -> bool {
        Waker::from(self.clone()).data() == waker.data()
    }
}

/// Where a call comes from.
#[derive(Clone, Copy, Default)]
struct Origin {
    follows: Option<CallId>,
    cause: i64,
}

pub(crate) struct Branches {
    /// The function is reacting to its start or to an outcome.
    pub is_reacting: bool,
    main: Option<Id>,
    by_task: HashMap<Option<Id>, Origin>,
    /// The id of the latest received record, among the calls without input.
    last_equal: HashMap<Key, i64>,
    started: Instant,
    last_received: Instant,
}

impl Default for Branches {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            is_reacting: true,
            main: try_id(),
            by_task: HashMap::new(),
            last_equal: HashMap::new(),
            started: now,
            last_received: now,
        }
    }
}

impl Branches {
    pub fn is_spawned(&self) -> bool {
        try_id() != self.main
    }

    /// Set what a call has from the code that makes it now.
    pub fn describe(&self, call: &mut Call) {
        let origin = self.by_task.get(&try_id()).copied().unwrap_or_default();
        (call.follows, call.began.late_ms) = (origin.follows, self.late_ms(self.last_received));
        if self.is_reacting || self.is_spawned() {
            call.began.cause = origin.cause;
        }
    }

    /// A call without a known cause follows the previous equal one, as in a loop.
    pub fn continue_loop(&self, call: &mut Call) {
        call.began.cause = self
            .last_equal
            .get(&call.by_input())
            .copied()
            .unwrap_or_default();
    }

    /// Returns `late_ms` for a call that the function drops now.
    pub fn drop_late_ms(&self) -> u64 {
        self.late_ms(self.started)
    }

    fn late_ms(&self, since: Instant) -> u64 {
        if self.is_reacting && !self.is_spawned() {
            0
        } else {
            1 + since.elapsed().as_millis() as u64
        }
    }

    pub fn on_received(&mut self, id: CallId, call: &Call) {
        let cause = call.record.unwrap_or_default();
        self.by_task.insert(
            try_id(),
            Origin {
                follows: Some(id),
                cause,
            },
        );
        self.is_reacting |= !self.is_spawned();
        self.last_received = Instant::now();
        if call.origin.is_blind {
            self.last_equal.insert(call.by_input(), cause);
        }
    }

    /// A run that starts from the snapshot knows no earlier outcome.
    pub fn on_saved(&mut self) {
        self.by_task.clear();
        self.last_equal.clear();
    }
}

/// An error can let another branch continue, for example with its permit. If several branches make a call without an error before
/// it, this call does not handle one.
pub(crate) fn separate_jobs(machine: &mut Machine) {
    let mut counts = HashMap::<Key, usize>::new();
    let follows_error = |call: &Call| {
        call.follows
            .and_then(|earlier| machine.record(earlier)?.error())
            .is_some()
    };
    for call in machine
        .calls
        .values()
        .filter(|call| !call.began.main && !follows_error(call))
    {
        *counts.entry(call.began.by(By::Name)).or_default() += 1;
    }
    for call in machine
        .calls
        .values_mut()
        .filter(|call| counts.get(&call.began.by(By::Name)) > Some(&1))
    {
        (call.follows, call.joins) = (None, false);
    }
}
