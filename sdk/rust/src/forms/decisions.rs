//! Records the decisions of the forms. Each one is a step whose work belongs to the client.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::calls::{Execution, OpenCall};
use crate::dispatcher::Start;
use crate::errors::Error;
use crate::replay::calls::Call;
use crate::rows::{NAME_BYTES_MAX, Row, STEP, check_name};
use crate::run::Run;
use crate::scope::Scope;
use crate::wire::unix_ms;

/// The suffix of the first row of a fan-out or a timeout.
pub(crate) const START: &str = ":start";
/// The suffix of the rows that record which items have completed.
pub(crate) const DONE: &str = ":done";
const ID_DIGITS: usize = 12;

/// INVALID_REQUEST unless the name leaves space for the suffixes of its rows.
pub(super) fn check_form_name(name: &str, call: &str) -> Result<(), Error> {
    check_name(name, call)?;
    let bytes_max = NAME_BYTES_MAX - START.len();
    if name.len() > bytes_max {
        let reason = format!("the name of `{call}` can have {bytes_max} bytes");
        return Err(Error::invalid_request(reason));
    }
    Ok(())
}

/// The call of a decision. Unlike a step, it is no work while it waits, so the task can suspend.
pub(super) struct Decision {
    pub call: OpenCall,
    start: Option<oneshot::Receiver<Arc<Execution>>>,
}

impl Decision {
    pub fn open(scope: &Scope, name: &str, key: Option<&str>) -> Self {
        let call = Call {
            keyed: key.is_some(),
            ..scope.call(STEP, name, key.unwrap_or_default().as_bytes())
        };
        Self::of(scope, call)
    }

    fn open_unique(scope: &Scope, name: &str) -> Self {
        let call = Call {
            unseen: true,
            is_value: true,
            ..scope.call(STEP, name, &[])
        };
        Self::of(scope, call)
    }

    fn of(scope: &Scope, mut call: Call) -> Self {
        scope.run.waits.become_durable();
        call.is_decision = true;
        let (wake, start) = oneshot::channel();
        Self {
            call: scope.run.open(call, Start::Wake(wake), None),
            start: Some(start),
        }
    }

    /// Wait until this run must decide. `None` means that the journal has the decision.
    pub async fn execution(&mut self) -> Result<Option<Arc<Execution>>, Error> {
        let Some(start) = self.start.take() else {
            return Ok(None);
        };
        let Some(execution) = self.call.receive(start).await else {
            return Ok(None);
        };
        execution.begin_new_work().await?;
        Ok(Some(execution))
    }
}

impl Execution {
    /// Record the result of a decision.
    pub(super) fn end_with_result(&self, result: Value) {
        self.end_with(Row {
            value: json!({"result": result}),
            ..self.row(STEP)
        });
    }
}

impl Scope {
    /// Whether the forms can store rows. They cannot inside a step, or for a message that is no
    /// task.
    pub(super) fn can_record(&self) -> bool {
        !self.run.id.is_empty() && self.step.is_none()
    }

    /// Return the recorded decision, or else record the one that `choose` returns.
    /// `choose` gets an id that no other call of the task has.
    pub(super) async fn decide<F: Future<Output = Result<Value, Error>>>(
        &self,
        name: &str,
        choose: impl FnOnce(String) -> F,
    ) -> Result<Value, Error> {
        self.decide_call(name, || Decision::open(self, name, None), choose)
            .await
    }

    /// Like `decide`, but equal calls of different branches are twins, so they cannot swap their
    /// results.
    pub(super) async fn decide_unique<F: Future<Output = Result<Value, Error>>>(
        &self,
        name: &str,
        choose: impl FnOnce(String) -> F,
    ) -> Result<Value, Error> {
        self.decide_call(name, || Decision::open_unique(self, name), choose)
            .await
    }

    async fn decide_call<F: Future<Output = Result<Value, Error>>>(
        &self,
        name: &str,
        open: impl FnOnce() -> Decision,
        choose: impl FnOnce(String) -> F,
    ) -> Result<Value, Error> {
        if !self.can_record() {
            return choose(name.into()).await;
        }
        let mut decision = open();
        if let Some(execution) = decision.execution().await? {
            let _work = self.run.waits.enter().await?;
            let id = self.run.stable_key(&execution.record.began)[..ID_DIGITS].to_owned();
            let chosen = choose(id).await;
            execution.on_worked(chosen.map(|result| execution.end_with_result(result)));
        }
        Ok(decision.call.outcome().await?.value["result"].take())
    }
}

impl Run {
    /// The time of the task: that of its broker, except that a sealed task trusts none.
    pub(super) fn clock_ms(&self) -> i64 {
        match self.link.head() {
            Some(_) => unix_ms(SystemTime::now()),
            None => self.store.now_ms(),
        }
    }

    /// Returns the time of the task, and first asks the broker for it if no reply has told it to
    /// this run.
    pub(super) async fn synchronized_clock_ms(&self) -> Result<i64, Error> {
        let link = &self.link;
        if !link.task.is_empty() && link.head().is_none() && !self.store.has_clock() {
            let reading = link.read(
                "TASK.STEPS",
                &link.task,
                json!({"limit": 1}),
                Duration::ZERO,
            );
            self.store.on_reply(&Box::pin(reading).await?);
        }
        Ok(self.clock_ms())
    }
}
