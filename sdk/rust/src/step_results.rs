//! Turns the result of a step into the value of its row, and back.
//!
//! When its result exists, a step has acted, and must not run again. So its row is stored whatever
//! JSON makes of the result. If the result would not come back as it was, the row says so, and the
//! task pauses before the function can act on a corrupt value.

use std::any::type_name;
use std::mem::discriminant;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::calls::Outcome;
use crate::errors::Error;
use crate::message::Json;
use crate::panics::caught;
use crate::rows::field_names;
use crate::run::Run;
use crate::wire::list;

/// Makes the value of a row from a result. The flag says whether the task is sealed.
pub(crate) type Encode<T> = fn(&T, bool) -> Value;

/// The value of the row of a step.
pub(crate) fn step_value<T: Serialize + DeserializeOwned>(result: &T, is_sealed: bool) -> Value {
    let encode = || match Json::named(result, "result") {
        Ok(stored) if comes_back(result, &stored.0) => json!({"result": stored.0}),
        Ok(stored) => lost::<T>(
            stored.0,
            "it would come back as another variant, or without a field: give the enum a tag",
        ),
        Err(failure) => lost::<T>(
            serde_json::to_value(result).unwrap_or_default(),
            failure.text(),
        ),
    };
    caught(is_sealed, encode).unwrap_or_else(|_| lost::<T>(Value::Null, "its conversion panics"))
}

/// The JSON of a value, if the value comes back from it.
pub(crate) fn exact_json<T: Serialize + DeserializeOwned>(value: &T) -> Option<Value> {
    let stored = Json::named(value, "error").ok()?.0;
    (T::deserialize(&stored).is_ok() && comes_back(value, &stored)).then_some(stored)
}

/// The value of the row of a clean-up, whose result is only for people.
pub(crate) fn cleanup_value<T: Serialize>(result: &T, is_sealed: bool) -> Value {
    let stored = caught(is_sealed, || serde_json::to_value(result).ok());
    json!({"result": stored.ok().flatten()})
}

/// All clients mark a corrupt result in `subclasses`: a new field would confuse older callers.
fn lost<T>(stored: Value, problem: &str) -> Value {
    let mark = json!({"lost": type_name::<T>(), "place": "result", "problem": problem});
    json!({"result": stored, "subclasses": [[[], "", mark]]})
}

/// Why the value of a row does not have the whole result, if it is marked so.
fn loss_in(value: &Value) -> Option<&str> {
    let marks = list(&value["subclasses"]).iter().map(|entry| &entry[2]);
    marks
        .filter(|mark| mark.get("lost").is_some())
        .map(|mark| {
            mark["problem"]
                .as_str()
                .unwrap_or("JSON cannot represent it")
        })
        .next()
}

/// serde takes the first variant of an untagged enum that fits, and can skip fields.
fn comes_back<T: Serialize + DeserializeOwned>(result: &T, stored: &Value) -> bool {
    let Ok(decoded) = T::deserialize(stored) else {
        return true; // the JSON is complete, so a release with the right type can read it
    };
    let keeps_fields = serde_json::to_value(&decoded)
        .is_ok_and(|again| field_names(&again).is_superset(&field_names(stored)));
    stored.is_null() || (discriminant(result) == discriminant(&decoded) && keeps_fields)
}

impl Run {
    /// The result of a step. One that is stored, but does not fit its type, pauses the task.
    pub async fn step_result<T: DeserializeOwned>(
        self: &Arc<Self>,
        name: &str,
        outcome: Outcome,
    ) -> Result<T, Error> {
        if let Some(problem) = loss_in(&outcome.value) {
            let reason = format!("the result of the step {name} cannot be stored: {problem}");
            return Err(self.does_not_fit(outcome.call, reason).await);
        }
        let problem = format!("the result of the step {name} does not have its declared type");
        self.decode(outcome.value, outcome.call, &problem).await
    }
}
