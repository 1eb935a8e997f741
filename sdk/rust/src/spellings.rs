//! Finds the objects that lack a field beside an unknown key. serde leaves an optional field at its
//! default in silence, although the key may be meant for it.
//!
//! serde names no fields for `#[serde(flatten)]` and for the variants of an enum.

use std::collections::BTreeSet;
use std::sync::Mutex;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::logs::caution;
use crate::typed;

/// The names of the structs and fields of which the log has a warning.
static MISSPELLED: Mutex<BTreeSet<(&str, &str)>> = Mutex::new(BTreeSet::new());

/// An object that has not matched the struct that has read it.
pub(crate) struct Gap<'a> {
    pub object: &'a Map<String, Value>,
    struct_name: &'static str,
    /// The names of the struct that the object lacks. serde lists an alias as if it were a field.
    pub missing: Vec<&'static str>,
    pub unknown: Vec<&'a str>,
}

impl<'a> Gap<'a> {
    pub fn between(
        object: &'a Map<String, Value>,
        struct_name: &'static str,
        fields: &[&'static str],
    ) -> Option<Self> {
        let keys = object.keys().map(String::as_str);
        let unknown = Vec::from_iter(keys.filter(|key| !fields.contains(key)));
        if unknown.is_empty() {
            return None;
        }
        let mut missing = fields.to_vec();
        missing.retain(|name| !object.contains_key(*name));
        (!missing.is_empty()).then_some(Self {
            object,
            struct_name,
            missing,
            unknown,
        })
    }

    /// Names each field that has its default although a key spells it in another way. The key is not
    /// taken, because open tasks have already acted on the default.
    pub fn warn_of_other_spellings(&self) {
        let folded = |name: &str| name.replace('_', "").to_lowercase();
        for field in &self.missing {
            let Some(key) = self.unknown.iter().find(|key| folded(key) == folded(field)) else {
                continue;
            };
            if MISSPELLED.lock().unwrap().insert((self.struct_name, field)) {
                caution(&format!(
                    "`{field}` of `{}` has its default, because the value spells it `{key}`: add `#[serde(alias = \"{key}\")]`",
                    self.struct_name
                ));
            }
        }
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
