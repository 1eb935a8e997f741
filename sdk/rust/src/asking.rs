//! A question of a function: it gets a stored answer, or ends the run. snapshots.rs says how the answer reaches the next run.

use std::future::pending;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::yield_now;

use crate::errors::Error;
use crate::history::{ANSWER, Call, Row, check_name, input_json};
use crate::message::Json;
use crate::questions::Rules;
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sealing::without_content;
use crate::snapshots::Asked;
use crate::step_store::result_in;
use crate::values::Decoded;
use crate::waits::Wait;

const REFERENCE_END: i64 = 1 << 48; // JSON keeps such a number exactly in every language

impl RunningTask {
    /// Ask the caller.
    ///
    /// The first call does not return: the run ends here, and its future is dropped. When the answer has arrived, the
    /// function starts again, and this call returns the answer. So the work before it belongs into [steps](Self::step). The
    /// question must be the same in each run, unless it has a [`name`](crate::Ask::name).
    pub async fn ask<T: DeserializeOwned>(&self, question: &(impl Serialize + ?Sized)) -> Result<T, Error> {
        self.decode_answer(&self.answer_to(Json::named(question, "question"), None, &Rules::default()).await?)
    }

    pub(crate) fn decode_answer<T: DeserializeOwned>(&self, answer: &Decoded) -> Result<T, Error> {
        // Another run would get the same answer, so one of the wrong type ends the task.
        without_content(answer.decode(), self.link().head().is_some())
            .map_err(|failure| Error::task_failed(format!("invalid answer: {}", failure.text())))
    }

    pub(crate) async fn answer_to(
        &self, question: Result<Json, Error>, name: Option<&str>, rules: &Rules,
    ) -> Result<Decoded, Error> {
        if self.id.is_empty() {
            return Err(Error::task_failed("nobody can answer, because the message was not sent with `submit`"));
        }
        let question = self.link().own_call(question)?.0;
        let question = serde_json::from_str(&question.to_string()).unwrap_or(question); // as the next run finds it
        self.link().own_call(ask(self.scope(), question, name, rules).await)
    }
}

async fn ask(scope: Scope, question: Value, name: Option<&str>, rules: &Rules) -> Result<Decoded, Error> {
    let run = &scope.run;
    let fields = rules.for_broker(run.link.head().is_some())?;
    scope.check_wait("ask")?;
    let call = match name {
        None => Call::of_question(&run.link.first().sealed_id, &question),
        Some(name) => {
            check_name(name, "ask")?;
            run.waits.become_durable();
            run.state().history.call_with_place(ANSWER, name, &input_json(&question))
        }
    };
    while let Some(row) = run.find(ANSWER, &call).await? {
        let value = run.value(&row).await?;
        run.flush().await?;
        let (is_default, answer) = (value["default"] == true, result_in(value));
        if is_default || rules.permit(&answer) {
            return Ok(answer); // otherwise the caller gets the question again
        }
    }
    yield_now().await; // a branch beside this one may begin with a step
    drop(run.begin_new_work().await?);
    let asked = new_question(run, Row { question: Some(question), ..call.row(ANSWER) }, fields);
    run.waits.wait(Wait { question: Some(Arc::new(asked)), ..Wait::default() }, pending()).await
}

/// A question that another wait has interrupted keeps its deadline.
fn new_question(run: &Run, mut row: Row, mut rules: Value) -> Asked {
    let (is_durable, state) = (run.waits.is_durable(), run.state());
    // The record of a run that is not durable has no marks unless it needs them.
    let references = state.history.rows.iter().filter(|row| row.question.is_some()).map(|row| row.reference);
    row.reference = if is_durable { rand::random_range(1..REFERENCE_END) } else { references.max().unwrap_or_default() + 1 };
    let Some(timeout_ms) = rules["timeout_ms"].as_i64().filter(|_| is_durable) else {
        return Asked { row, until_ms: 0, rules };
    };
    let now_ms = run.store.now_ms();
    let mut until_ms = now_ms.saturating_add(timeout_ms);
    if let Some(earlier) = state.snapshot.interrupted.as_ref().filter(|each| each.until_ms != 0 && each.row.name == row.name) {
        until_ms = until_ms.min(earlier.until_ms);
        rules["timeout_ms"] = (until_ms - now_ms).max(1).into();
    }
    Asked { row, until_ms, rules }
}
