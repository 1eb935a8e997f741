//! Finds the objects that lack a field beside an unknown key. serde leaves an optional field at its
//! default in silence, although the key may be meant for it.
//!
//! serde names no fields for `#[serde(flatten)]` and for the variants of an enum. There, only a key in
//! another spelling is found, and no other typing error.

use std::any::type_name;
use std::collections::BTreeSet;
use std::sync::Mutex;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::logs::caution;
use crate::typed::{self, AddedEntry, duplicate_with};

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

/// Whether an object in a value has filled the field with this name, under an alias.
fn is_filled<T: DeserializeOwned>(value: &Value, object: &Map<String, Value>, name: &str) -> bool {
    let entry = AddedEntry {
        object,
        key: name,
        value: &Value::Null,
    };
    duplicate_with::<T>(value, [entry]).is_some()
}

/// The gaps of objects whose types name no fields. The reader offers each key twice in its other
/// spellings, and serde names the one that is a field.
pub(crate) fn hidden_gaps<'a, T: DeserializeOwned>(
    value: &'a Value,
    objects: &[&'a Map<String, Value>],
) -> Vec<Gap<'a>> {
    let (mut offers, mut gaps) = (Vec::new(), Vec::new());
    for &object in objects {
        for key in object.keys() {
            let others = spellings_of(key)
                .into_iter()
                .filter(|name| !object.contains_key(name));
            offers.extend(others.map(|name| (object, key, name)));
        }
    }
    while !offers.is_empty() {
        let entries = offers.iter().flat_map(|(object, key, name)| {
            [AddedEntry {
                object,
                key: name,
                value: &object[*key],
            }; 2]
        });
        let Some(field) = duplicate_with::<T>(value, entries) else {
            break;
        };
        let Some(&(object, key, _)) = offers.iter().find(|(.., name)| name == field) else {
            break;
        };
        if !is_filled::<T>(value, object, field) {
            gaps.push(Gap {
                object,
                struct_name: type_name::<T>(),
                missing: vec![field],
                unknown: vec![key],
            });
        }
        offers.retain(|(.., name)| name != field);
    }
    gaps
}

/// A key in snake case and in camel case.
fn spellings_of(key: &str) -> BTreeSet<String> {
    let (mut snake, mut camel, mut previous) = (String::new(), String::new(), ' ');
    for letter in key.chars() {
        let is_hump = letter.is_uppercase() && (previous.is_lowercase() || previous.is_numeric());
        if is_hump {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
        match letter {
            '_' => {}
            _ if is_hump || previous == '_' => camel.extend(letter.to_uppercase()),
            _ => camel.extend(letter.to_lowercase()),
        }
        previous = letter;
    }
    BTreeSet::from([snake, camel])
}

/// Why a value that a person has written may contain a typing error.
pub(crate) fn typing_error<T: DeserializeOwned>(value: &Value) -> Option<String> {
    let (_, gaps) = typed::read::<T>(value);
    gaps.into_iter().find_map(|mut gap| {
        gap.missing
            .retain(|name| !is_filled::<T>(value, gap.object, name));
        gap.missing.iter().find_map(|field| {
            let key = gap.unknown.iter().find(|key| is_typo(key, field))?;
            Some(format!("it lacks {field}, and has the unknown {key}"))
        })
    })
}

/// Whether two names become equal if each loses at most one letter. Any other key is further data, such
/// as the id of a form.
fn is_typo(key: &str, field: &str) -> bool {
    let (key, field) = (folded(key), folded(field));
    key.chars().count() <= field.chars().count() + 1
        && !variants_of(&key).is_disjoint(&variants_of(&field))
}

fn variants_of(name: &str) -> BTreeSet<String> {
    let without =
        |(at, letter): (usize, char)| format!("{}{}", &name[..at], &name[at + letter.len_utf8()..]);
    let shortened = name.char_indices().map(without);
    shortened.chain([name.to_owned()]).collect()
}

fn folded(name: &str) -> String {
    name.replace('_', "").to_lowercase()
}
