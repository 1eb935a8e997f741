//! Keeps steps from starting in a fan-out that stops, or after the deadline of a timeout.
//!
//! A step that is canceled halfway has no stored result, so it may run again. The forms therefore
//! hold back the steps that they are about to cancel. A gate only delays new work, and never a
//! recorded outcome. So it cannot change the path of a replay, whenever it closes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::calls::Execution;
use crate::errors::Error;
use crate::retry::Event;
use crate::run::{Run, State};
use crate::scope::Scope;
use crate::waits::Wait;

/// The time for the running steps of a fan-out that stops. After an error, a run gives its steps as
/// long.
const STOP_MAX: Duration = Duration::from_secs(60);

/// The gate of a timeout, of a fan-out, or of one of its items.
pub(crate) struct Gate {
    /// The deadline of a timeout. A fan-out never closes its own gate, but those of its open items.
    deadline_ms: Option<i64>,
    is_closed: Event,
    is_removed: Event,
    /// Each running step holds a receiver.
    running_steps: watch::Sender<()>,
}

impl Gate {
    /// A new gate for the steps in this scope.
    fn add_to(scope: &mut Scope, deadline_ms: Option<i64>) -> Arc<Self> {
        let gate = Arc::new(Self {
            deadline_ms,
            is_closed: Event::new(),
            is_removed: Event::new(),
            running_steps: watch::Sender::new(()),
        });
        scope.gates.push(gate.clone());
        gate
    }

    async fn admit(&self, step: &Execution) -> Result<(), Error> {
        let is_overdue = self
            .deadline_ms
            .is_some_and(|deadline_ms| step.run.clock_ms() >= deadline_ms);
        if self.is_removed.happened() || !(self.is_closed.happened() || is_overdue) {
            return Ok(());
        }
        // If the task is suspended meanwhile, it must continue at once.
        let wait = Wait {
            until_ms: step.run.store.now_ms(),
            name: step.record.began.name.clone(),
            ..Wait::default()
        };
        let removal = async {
            self.is_removed.wait().await;
            Ok(())
        };
        Box::pin(step.wait(wait, removal)).await
    }
}

/// Let no further step start, and wait for the running ones.
pub(super) async fn close_gates(gates: Vec<Arc<Gate>>) {
    for gate in &gates {
        gate.is_closed.set();
    }
    let steps_ended = async {
        for gate in &gates {
            gate.running_steps.closed().await;
        }
    };
    let _ = timeout(STOP_MAX, steps_ended).await;
}

/// A try of a step for which `close_gates` waits.
pub(crate) struct Admission {
    _receivers: Vec<watch::Receiver<()>>,
}

/// Return when all forms around a step let its next try start.
pub(crate) async fn pass_gates(gates: &[Arc<Gate>], step: &Execution) -> Result<Admission, Error> {
    for gate in gates {
        gate.admit(step).await?;
    }
    let receivers = gates.iter().map(|gate| gate.running_steps.subscribe());
    Ok(Admission {
        _receivers: receivers.collect(),
    })
}

/// An item of a fan-out until an outcome names it as completed. Dropping it removes its gate.
///
/// So a later stop does not hold back the steps of a completed item, whose result the consumer
/// needs. In a replay, it can still make calls, for example a step that a release has added.
pub(super) struct OpenItem {
    pub gate: Arc<Gate>,
}

impl OpenItem {
    pub fn new(scope: &mut Scope) -> Self {
        let gate = Gate::add_to(scope, None);
        Self { gate }
    }
}

impl Drop for OpenItem {
    fn drop(&mut self) {
        self.gate.is_removed.set();
    }
}

/// A fan-out or a timeout from its start to its end. Dropping it removes its gate.
pub(super) struct OpenForm {
    gate: Arc<Gate>,
    /// The scope for the code in the form.
    pub scope: Scope,
}

impl OpenForm {
    pub fn new(outer: &Scope, deadline_ms: Option<i64>) -> Self {
        let mut scope = outer.clone();
        let gate = Gate::add_to(&mut scope, deadline_ms);
        if scope.can_record() {
            scope.run.state().open_forms.push(gate.clone());
        }
        Self { gate, scope }
    }
}

impl Drop for OpenForm {
    fn drop(&mut self) {
        self.gate.is_removed.set();
        self.scope
            .run
            .state()
            .open_forms
            .retain(|each| !Arc::ptr_eq(each, &self.gate));
    }
}

impl State {
    pub(crate) fn has_open_fan_out(&self) -> bool {
        self.open_forms
            .iter()
            .any(|gate| gate.deadline_ms.is_none())
    }
}

impl Run {
    /// A run that starts from a snapshot could not continue a form that was open at that time.
    pub(crate) fn check_save(&self) -> Result<(), Error> {
        if self.state().open_forms.is_empty() {
            return Ok(());
        }
        Err(Error::invalid_request(
            "`save` cannot be inside a fan-out or a timeout: call it before or after",
        ))
    }
}
