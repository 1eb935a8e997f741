//! A question of a function: it gets a stored answer, or ends the run. snapshots.rs says how the answer reaches the next run.

use std::future::pending;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;

use crate::calls::{Execution, Outcome};
use crate::errors::Error;
use crate::message::Json;
use crate::questions::Rules;
use crate::replay::matching::Call;
use crate::rows::{ANSWER, Row, check_name, input_json};
use crate::run::State;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::snapshots::Asked;
use crate::step_store::result_in;
use crate::waits::{SETTLE, Wait};
use crate::wire::unix_ms;

const REFERENCE_END: i64 = 1 << 48; // JSON keeps such a number exactly in every language

impl RunningTask {
    /// Ask the caller.
    ///
    /// The first call does not return: the run ends here, and its future is dropped. When the answer has arrived, the
    /// function starts again, and this call returns the answer. So the work before it belongs into [steps](Self::step). The
    /// question must be the same in each run, unless it has a [`name`](crate::Ask::name).
    pub async fn ask<T: DeserializeOwned>(
        &self,
        question: &(impl Serialize + ?Sized),
    ) -> Result<T, Error> {
        self.decode_answer(
            self.answer_to(Json::named(question, "question"), None, &Rules::default())
                .await?,
        )
        .await
    }

    pub(crate) async fn decode_answer<T: DeserializeOwned>(
        &self,
        answer: Outcome,
    ) -> Result<T, Error> {
        self.scope().run.decode(answer, "invalid answer").await
    }

    pub(crate) async fn answer_to(
        &self,
        question: Result<Json, Error>,
        name: Option<&str>,
        rules: &Rules,
    ) -> Result<Outcome, Error> {
        if self.id.is_empty() {
            return Err(Error::task_failed(
                "nobody can answer, because the message was not sent with `submit`",
            ));
        }
        let question = self.link().own_call(question)?.0;
        let question = serde_json::from_str(&question.to_string()).unwrap_or(question); // as the next run finds it
        self.link()
            .own_call(ask(self.scope(), question, name, rules).await)
    }
}

async fn ask(
    scope: Scope,
    question: Value,
    name: Option<&str>,
    rules: &Rules,
) -> Result<Outcome, Error> {
    let run = &scope.run;
    let fields = rules.for_broker(run.link.head().is_some())?;
    scope.check_wait("ask")?;
    if let Some(name) = name {
        check_name(name, "ask")?;
        run.waits.become_durable();
    }
    let call = Call {
        placed: name.is_some(),
        exact: name.is_none(),
        ..scope.call(ANSWER, name.unwrap_or("question"), &input_json(&question))
    };
    let (asked, rules) = (
        Asked {
            question,
            rules: fields,
            ..Asked::default()
        },
        Rules(rules.0.clone()),
    );
    run.perform(
        call,
        None,
        |call| async move { call.ask(asked, rules).await },
    )
    .await
}

impl Execution {
    /// Give the call an answer from the snapshot, or else ask.
    async fn ask(&self, asked: Asked, rules: Rules) -> Result<(), Error> {
        while let Some(Row {
            value, reference, ..
        }) = self.next_answer(&asked.question).await
        {
            if value["default"] == true || rules.permit(&result_in(value.clone())) {
                self.in_turn(unix_ms(self.run.link.current.create_time))
                    .await?;
                self.end_with(Row {
                    value,
                    reference,
                    ..self.row(ANSWER)
                });
                return Ok(()); // otherwise the caller gets the question again
            }
        }
        self.begin_new_work().await?;
        self.wait(
            Wait {
                question: Some(Arc::new(self.new_question(asked))),
                ..Wait::default()
            },
            pending(),
        )
        .await
    }

    /// The next answer to this call that has no row.
    async fn next_answer(&self, question: &Value) -> Option<Row> {
        let (began, found) = (
            &self.record.began,
            self.take_answer(|each| self.has_asked(each, question)),
        );
        if found.is_some() || began.place == 0 {
            return found;
        }
        if !began.main {
            sleep(SETTLE).await; // a branch with the same wording goes first
        }
        self.take_answer(|each| {
            each.call == 0
                && !each.is_saved
                && each.row.name == began.name
                && each.row.place == began.place
        })
    }

    fn take_answer(&self, belongs: impl Fn(&Asked) -> bool) -> Option<Row> {
        let State {
            snapshot, machine, ..
        } = &mut *self.run.state();
        let is_free =
            |each: &Asked| !each.is_used && (!each.is_saved || machine.matcher.uses_saved());
        let answer = snapshot
            .answers
            .iter_mut()
            .find(|each| is_free(each) && belongs(each))?;
        answer.is_used = true;
        machine.matcher.starts_from_top &= answer.is_saved;
        Some(answer.row.clone())
    }

    /// A question from a run without a journal is found by its text.
    fn has_asked(&self, earlier: &Asked, question: &Value) -> bool {
        let (began, row) = (&self.record.began, &earlier.row);
        match (earlier.call, row.place) {
            _ if row.name != began.name => false,
            (0, 0) => row.key == Row::of_question(self.run.secret(), question).key,
            (0, _) => row.key == began.key,
            (call, _) => call == began.id,
        }
    }

    /// A question that another wait has interrupted keeps its deadline.
    fn new_question(&self, mut asked: Asked) -> Asked {
        let (is_durable, state) = (self.run.waits.is_durable(), self.run.state());
        let earlier = state
            .snapshot
            .interrupted
            .as_ref()
            .filter(|earlier| self.has_asked(earlier, &asked.question));
        // The record of a run that is not durable has no marks unless it needs them.
        let references = state.snapshot.answers.iter().map(|each| each.row.reference);
        let reference = if is_durable {
            rand::random_range(1..REFERENCE_END)
        } else {
            references.max().unwrap_or_default() + 1
        };
        (asked.row, asked.call, asked.is_open) = (
            Row {
                reference,
                ..self.row(ANSWER)
            },
            self.record.began.id,
            earlier.is_some(),
        );
        let Some(timeout_ms) = asked.rules["timeout_ms"].as_i64().filter(|_| is_durable) else {
            return asked;
        };
        let now_ms = self.run.store.now_ms();
        asked.until_ms = now_ms.saturating_add(timeout_ms);
        if let Some(earlier) = earlier.filter(|earlier| earlier.until_ms != 0) {
            asked.until_ms = asked.until_ms.min(earlier.until_ms);
            asked.rules["timeout_ms"] = (asked.until_ms - now_ms).max(1).into();
        }
        asked
    }
}
