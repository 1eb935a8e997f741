//! Questions with choices, a type, a deadline or approvers: how a function asks them, and how a caller sees them.

use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::consent::consent_in;
use crate::errors::Error;
use crate::long_numbers;
use crate::message::Json;
use crate::options::Reply;
use crate::running_task::RunningTask;
use crate::task::{Task, own_generation};
use crate::times::optional_time_ms;
use crate::values::Decoded;
use crate::wire::{list, milliseconds, text};

/// An open question of a task, or of one of its subtasks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Question {
    /// The id of the question, for [`Task::answer_question`].
    pub id: String,
    /// What the worker has asked.
    pub value: Json,
    /// The name of the agent that asks, or "".
    pub agent: String,
    /// The possible answers, if there is such a list.
    pub choices: Vec<Json>,
    /// The type of the answer, or "": see [`Ask::kind`].
    pub kind: String,
    /// The answer at the deadline, or null.
    pub default: Json,
    /// When the question ends without an answer.
    pub deadline: Option<SystemTime>,
    /// The users and groups who may answer. Without them, everybody may.
    pub approvers: Vec<String>,
    /// Why the function has not accepted the previous answer, or "".
    pub refusal: String,
}

impl Task {
    /// A sealed task has only signed questions, and no choices: the broker could invent the rest.
    pub(crate) fn question_from(&self, fields: &Value) -> Result<Option<Question>, Error> {
        let id = text(&fields["id"]);
        if id.is_empty() {
            return Ok(None);
        }
        if self.is_sealed() && own_generation(&id).is_none() {
            return Ok(self.question_of_subtask(id, fields));
        }
        let rules = if self.is_sealed() {
            &Value::Null
        } else {
            fields
        };
        Ok(Some(Question {
            id,
            value: self
                .event_from(&json!({"event": fields["question"]}))?
                .value,
            agent: text(&fields["agent"]),
            choices: list(&rules["choices"])
                .iter()
                .cloned()
                .map(Json::plain)
                .collect(),
            kind: text(&rules["type"]),
            default: Json::plain(rules["default"].clone()),
            deadline: optional_time_ms(&fields["deadline_ms"]),
            approvers: list(&fields["approvers"]).iter().map(text).collect(),
            refusal: text(&fields["refusal"]),
        }))
    }
}

/// How a later run recognizes a question.
#[derive(Default)]
pub(crate) struct Naming {
    pub name: Option<String>,
    /// Even with a name, the question gets no answer that was given to other words.
    pub is_exact: bool,
}

/// The rules for an answer: `ask` of a TASK.UPDATE, or null.
#[derive(Default)]
pub(crate) struct Rules(pub Value);

impl Rules {
    /// The broker learns only the deadline and the approvers of a sealed question.
    pub fn for_broker(&self, is_sealed: bool) -> Result<Value, Error> {
        if self.0["approvers"] == json!([]) {
            return Err(Error::invalid_request(
                "`approvers` is empty, so nobody could answer",
            ));
        }
        match (self.0.get("timeout_ms"), self.0.get("default")) {
            (None, Some(_)) => Err(Error::invalid_request("`default` needs `timeout`")),
            (_, Some(_)) if is_sealed => Err(Error::invalid_request(
                "a sealed task has no `default`: the broker cannot sign an answer",
            )),
            _ if is_sealed => {
                let mut fields = Value::Null;
                for name in ["timeout_ms", "approvers"] {
                    if let Some(value) = self.0.get(name) {
                        fields[name] = value.clone();
                    }
                }
                Ok(fields)
            }
            _ => Ok(self.0.clone()),
        }
    }

    /// An answer that was accepted before a release made it a boolean keeps its meaning.
    pub fn converted(&self, mut value: Value) -> Value {
        if self.0["type"] == "boolean"
            && let Some(consent) = consent_in(&value["result"])
        {
            value["result"] = consent.into();
        }
        value
    }

    /// The broker cannot check a sealed answer, and a stored answer can be older than the rules.
    pub fn permit(&self, answer: &Decoded) -> bool {
        let (choices, kind) = (list(&self.0["choices"]), self.0["type"].as_str());
        let Decoded::Json(answer) = answer else {
            return choices.is_empty() && kind.is_none();
        };
        let has_kind = kind.is_none_or(|kind| match &*long_numbers::rounded(answer) {
            Value::Null => false,
            Value::Bool(_) => kind == "boolean",
            Value::Number(number) => {
                kind == "number"
                    || (kind == "integer" && number.as_f64().map(f64::fract) == Some(0.0))
            }
            Value::String(_) => kind == "string",
            Value::Array(_) => kind == "array",
            Value::Object(_) => kind == "object",
        });
        let is_chosen = |choice: &Value| {
            choice == answer || (choice.is_number() && choice.as_f64() == answer.as_f64())
        };
        has_kind && (choices.is_empty() || choices.iter().any(is_chosen))
    }
}

/// Asks a question with options: [`RunningTask::ask_for`].
#[must_use = "a call does nothing until it is awaited"]
pub struct Ask<T> {
    task: RunningTask,
    question: Result<Json, Error>, // or the error of an option
    pub(crate) naming: Naming,
    rules: Rules,
    answer: PhantomData<fn() -> T>,
}

impl RunningTask {
    /// Like [`ask`](Self::ask), with rules for the answer: `task.ask_for::<bool>("Refund?").timeout(hour).default(false).await?`.
    /// An answer that does not fit is refused, and the question stays open.
    pub fn ask_for<T>(&self, question: &(impl Serialize + ?Sized)) -> Ask<T> {
        let question = Json::named(question, "question");
        let ask = Ask {
            task: self.clone(),
            question,
            naming: Naming::default(),
            rules: Rules::default(),
            answer: PhantomData,
        };
        macro_rules! kinds {
            ($($kind:literal: $($each:ty)*;)*) => {
                $(if [$(typeid::of::<$each>()),*].contains(&typeid::of::<T>()) { return ask.kind($kind); })*
            };
        }
        kinds!("boolean": bool; "string": String; "number": f32 f64; "integer": i8 i16 i32 i64 isize u8 u16 u32 u64 usize;);
        ask
    }
}

impl<T> Ask<T> {
    /// Names the question in each run, so that its text can differ between runs, for example because a model has written it.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.naming.name = Some(name.into());
        self
    }

    /// Binds the answer to the identical text, also if the question has a name.
    pub(crate) fn exact(mut self) -> Self {
        self.naming.is_exact = true;
        self
    }

    /// The possible answers: 1 to 100 values.
    pub fn choices(self, choices: impl IntoIterator<Item = impl Serialize>) -> Self {
        self.with("choices", Vec::from_iter(choices))
    }

    /// The type of the answer: "boolean", "integer", "number", "string", "object" or "array". The first four follow from `T`.
    pub fn kind(self, kind: &str) -> Self {
        self.with("type", kind)
    }

    /// Without an answer in this time, the task fails, or continues with the default.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with("timeout_ms", milliseconds(timeout))
    }

    /// The answer after the timeout. A sealed task cannot have one.
    pub fn default(self, answer: impl Serialize) -> Self {
        self.with("default", answer)
    }

    /// The only users who may answer, and groups as "group:NAME". The broker refuses all others.
    pub fn approvers(self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.with(
            "approvers",
            Vec::<String>::from_iter(names.into_iter().map(Into::into)),
        )
    }

    fn with(mut self, name: &str, value: impl Serialize) -> Self {
        match Json::named(&value, name) {
            Ok(value) => self.rules.0[name] = value.0,
            Err(failure) => self.question = Err(failure),
        }
        self
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for Ask<T> {
    type Output = Result<T, Error>;
    type IntoFuture = Reply<T>;

    fn into_future(self) -> Reply<T> {
        Box::pin(async move {
            self.task
                .decode_answer(
                    self.task
                        .answer_to::<T>(self.question, &self.naming, &self.rules)
                        .await?,
                )
                .await
        })
    }
}
