//! Finds the objects that lack a field beside an unknown key. serde leaves an optional field at its
//! default in silence, although the key may be meant for it.
//!
//! serde names no fields for `#[serde(flatten)]` and for the variants of an enum.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::typed;

/// An object that has not matched the struct that has read it.
pub(crate) struct Gap<'a> {
    pub object: &'a Map<String, Value>,
    /// The names of the struct that the object lacks. serde lists an alias as if it were a field.
    pub missing: Vec<&'static str>,
    pub unknown: Vec<&'a str>,
}

impl<'a> Gap<'a> {
    pub fn between(object: &'a Map<String, Value>, fields: &[&'static str]) -> Option<Self> {
        let keys = object.keys().map(String::as_str);
        let unknown = Vec::from_iter(keys.filter(|key| !fields.contains(key)));
        if unknown.is_empty() {
            return None;
        }
        let mut missing = fields.to_vec();
        missing.retain(|name| !object.contains_key(*name));
        (!missing.is_empty()).then_some(Self {
            object,
            missing,
            unknown,
        })
    }
}

/// Why a value that a person has written may contain a typing error.
pub(crate) fn typing_error<T: DeserializeOwned>(value: &Value) -> Option<String> {
    let (_, gaps) = typed::read::<T>(value);
    gaps.into_iter().find_map(|mut gap| {
        gap.missing
            .retain(|name| !typed::is_filled::<T>(value, gap.object, name));
        let (missing, unknown) = (gap.missing.join(", "), gap.unknown.join(", "));
        (!missing.is_empty()).then(|| format!("it lacks {missing}, and has the unknown {unknown}"))
    })
}
