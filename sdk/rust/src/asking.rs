//! A question of a function: it gets a stored answer, or ends the run.
//!
//! The first run that reads an answer judges it. If it does not fit, the caller gets the question
//! again. Later runs follow this verdict, even if their code would judge differently: the task may
//! have acted on an accepted answer, and has ignored a rejected one. snapshots.rs says how an
//! answer reaches the next run.

use std::future::pending;
use std::sync::Arc;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;

use crate::answers::{Answered, RECORD_KEY};
use crate::arguments::argument_digests;
use crate::calls::{Execution, Outcome};
use crate::errors::Error;
use crate::message::Json;
use crate::questions::{Naming, Rules};
use crate::replay::calls::{Call, Difference};
use crate::rows::{ANSWER, Row, check_name, input_json};
use crate::run::State;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sealing::new_id;
use crate::snapshots::Asked;
use crate::spans::Span;
use crate::step_store::result_in;
use crate::values::Decoded;
use crate::waits::{SETTLE, Wait};
use crate::wire::{short_reason, unix_ms};

const REFERENCE_END: i64 = 1 << 48; // JSON keeps such a number exactly in every language
const FITS: &str = "fits"; // in the value of an answer: its verdict
const UNFIT: &str = "the answer does not fit the question";

/// What the judge knows of the type that the function expects.
#[derive(Clone, Copy)]
struct AnswerType {
    /// Whether an answer can become a value of it.
    decodes: fn(&Decoded) -> bool,
    /// Why a new answer does not count.
    refusal: fn(&Decoded) -> Option<String>,
}

impl RunningTask {
    /// Ask the caller.
    ///
    /// The first call does not return: the run ends here, and its future is dropped. When the answer has arrived, the
    /// function starts again, and this call returns the answer. So the work before it belongs into [steps](Self::step). The
    /// question must be the same in each run, unless it has a [`name`](crate::Ask::name).
    ///
    /// If an answer does not fit `T`, or has a mistyped key, the caller gets the question again, with the reason.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        question: &(impl Serialize + ?Sized),
    ) -> Result<T, Error> {
        self.decode_answer(
            self.answer_to::<T>(
                Json::named(question, "question"),
                &Naming::default(),
                &Rules::default(),
            )
            .await?,
        )
        .await
    }

    pub(crate) async fn decode_answer<T: DeserializeOwned>(
        &self,
        answer: Outcome,
    ) -> Result<T, Error> {
        let recorded = answer.replayed();
        self.scope()
            .run
            .decode(answer.value, recorded, "invalid answer")
            .await
    }

    pub(crate) async fn answer_to<T: DeserializeOwned>(
        &self,
        question: Result<Json, Error>,
        naming: &Naming,
        rules: &Rules,
    ) -> Result<Outcome, Error> {
        if self.id.is_empty() {
            return Err(Error::task_failed(
                "nobody can answer, because the message was not sent with `submit`",
            ));
        }
        let question = self.link().own_call(question)?.0;
        let question = serde_json::from_str(&question.to_string()).unwrap_or(question); // as the next run finds it
        let kind = AnswerType {
            decodes: |answer| answer.decode::<T>().is_ok(),
            refusal: Decoded::refusal::<T>,
        };
        loop {
            let answer = ask(self.scope(), question.clone(), naming, rules, kind).await;
            let answer = self.link().own_call(answer)?;
            if answer.value[FITS] != false {
                self.on_answered(naming.name.as_deref(), Answered::in_value(&answer.value));
                return Ok(Outcome {
                    value: rules.converted(answer.value),
                    ..answer
                });
            }
        }
    }
}

async fn ask(
    scope: Scope,
    question: Value,
    naming: &Naming,
    rules: &Rules,
    kind: AnswerType,
) -> Result<Outcome, Error> {
    let run = &scope.run;
    let fields = rules.for_broker(run.link.head().is_some())?;
    scope.check_wait("ask")?;
    let name = naming.name.as_deref();
    if let Some(name) = name {
        check_name(name, "ask")?;
        run.waits.become_durable();
    }
    let call = Call {
        placed: name.is_some(),
        exact: naming.is_exact || name.is_none(),
        unseen: true,
        args: argument_digests(run.secret(), "question", &question),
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
    run.perform(call, None, move |call| async move {
        call.ask(asked, rules, kind).await
    })
    .await
}

/// The verdict on an answer from the snapshot.
fn is_accepted(answer: &Asked, rules: &Rules, kind: AnswerType) -> bool {
    let value = &answer.row.value;
    if answer.is_unfit {
        return false;
    }
    if value["default"] == true {
        return true;
    }
    if answer.is_unread {
        return refusal(value, rules, kind).is_none();
    }
    // Release 0.7 has marked no rejection, but has asked the question again.
    if answer.is_repeated {
        return rules.permit(&result_in(value.clone()));
    }
    // An earlier run has accepted it. No row depends on it, so if it cannot become a value of the
    // present type, a new answer is better than a pause.
    (kind.decodes)(&result_in(rules.converted(value.clone())))
}

/// Why a new answer does not count. A default is never judged, because its question would reopen
/// for ever.
fn refusal(value: &Value, rules: &Rules, kind: AnswerType) -> Option<String> {
    if rules.0.get("approvers").is_some() && value.get(RECORD_KEY).is_none() {
        return Some(
            "the broker has not compared the sender of the answer with the approvers".into(),
        );
    }
    let answer = result_in(value.clone());
    if !rules.permit(&answer) {
        return Some(UNFIT.into());
    }
    (kind.refusal)(&answer)
}

impl Execution {
    /// Give the call an answer from the snapshot, or else ask.
    async fn ask(&self, mut asked: Asked, rules: Rules, kind: AnswerType) -> Result<(), Error> {
        let judge = |answer: &Asked| is_accepted(answer, &rules, kind);
        while let Some(mut answer) = self.next_answer(&asked.question, &judge).await {
            if answer.is_unread {
                let began = &self.record.began;
                let name = (began.place != 0).then_some(&*began.name);
                Span::record_wait(&self.run, "answer", name, SystemTime::now());
            }
            if answer.is_unfit {
                // The reason would show a sealed answer to the broker.
                let is_plain = self.run.link.head().is_none();
                let reason = refusal(&answer.row.value, &rules, kind).filter(|_| is_plain);
                asked.rules["refusal"] = short_reason(reason.as_deref().unwrap_or(UNFIT)).into();
                continue;
            }
            self.in_turn(unix_ms(self.run.link.current.create_time))
                .await?;
            answer.row.value[FITS] = true.into();
            self.end_with(Row {
                value: answer.row.value,
                reference: answer.row.reference,
                ..self.row(ANSWER)
            });
            return Ok(());
        }
        self.pause_if_text_varies();
        // Another branch can end the wait. Only a journal keeps the question open while that
        // branch continues, and records which of the two was first.
        if !self.record.began.main && !self.run.waits.is_closed() {
            self.run.waits.become_durable();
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

    /// The gate for a run without a journal: two unused answers mean that no answer will ever fit.
    /// A function with branches, or one that has read its snapshot, can leave answers unused.
    fn pause_if_text_varies(&self) {
        let is_plain = self.record.began.main && !self.run.waits.is_durable();
        self.run.change(|state| {
            let unused = state
                .snapshot
                .answers
                .iter()
                .filter(|each| !each.is_used && !each.is_saved);
            if is_plain && !state.machine.matcher.index.has_read_snapshot && unused.count() > 1 {
                let mismatch = Difference::Changed.between(None, state.machine.calls.get(&self.id));
                state.paused =
                    Some(mismatch.because("its text differs in each run: make it in a step"));
                self.run.waits.become_durable(); // only such a run can pause
            }
        });
    }

    /// The next answer to this call that has no row, with its verdict.
    async fn next_answer(
        &self,
        question: &Value,
        judge: &impl Fn(&Asked) -> bool,
    ) -> Option<Asked> {
        let (began, found) = (
            &self.record.began,
            self.take_answer(|each| self.has_asked(each, question), judge),
        );
        if found.is_some() || began.place == 0 {
            return found;
        }
        if !began.main {
            sleep(SETTLE).await; // a branch with the same wording goes first
        }
        self.take_answer(
            |each| {
                each.call == 0
                    && !each.is_saved
                    && each.row.name == began.name
                    && each.row.place == began.place
            },
            judge,
        )
    }

    fn take_answer(
        &self,
        belongs: impl Fn(&Asked) -> bool,
        judge: &impl Fn(&Asked) -> bool,
    ) -> Option<Asked> {
        let State {
            snapshot, machine, ..
        } = &mut *self.run.state();
        let is_free =
            |each: &Asked| !each.is_used && (!each.is_saved || machine.matcher.index.uses_saved());
        let answer = snapshot
            .answers
            .iter_mut()
            .find(|each| is_free(each) && belongs(each))?;
        answer.is_unfit = !judge(answer);
        let taken = answer.clone();
        (answer.is_used, answer.is_unread) = (true, false);
        machine.matcher.index.starts_from_top &= answer.is_saved;
        Some(taken)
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

    /// A question that another wait has interrupted keeps its deadline and its envelope id.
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
        if self.run.link.head().is_some() {
            // A sealed answer names the envelope of its question, and must fit no other question.
            let same = earlier.filter(|earlier| earlier.question == asked.question);
            asked.sealed_id = same
                .and_then(|same| same.sealed_id.clone())
                .or_else(|| Some(new_id()));
        }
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
