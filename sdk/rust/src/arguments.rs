//! Describes the input of a call by digests, so that a replay can tell which part has changed.
//!
//! Small objects and lists count field by field. So a timestamp in a payload does not hide the
//! order number beside it.

use std::collections::VecDeque;

use serde_json::Value;

use crate::replay::journal::Arguments;
use crate::rows::{digest, input_json};

const COUNT_MAX: usize = 16; // each row of a call stores them
const DEPTH_MAX: usize = 4;
const FIELD_NAME_BYTES_MAX: usize = 32;
const DIGITS: usize = 12;

/// A digest for each part of a value, by a name such as `input.order`. `secret` is that of the run.
pub(crate) fn argument_digests(secret: &str, name: &str, value: &Value) -> Arguments {
    let short_digest = |bytes: &[u8]| digest(secret, bytes)[..DIGITS].to_owned();
    let mut pending = VecDeque::from([(name.to_owned(), value, 0)]);
    let mut digests = Arguments::new();
    while let Some((path, part, depth)) = pending.pop_front() {
        let count_left = COUNT_MAX - digests.len() - pending.len();
        let fields = if depth < DEPTH_MAX {
            fields_of(part, count_left)
        } else {
            Vec::new()
        };
        if fields.is_empty() {
            let content = [path.as_bytes(), b"\n", &input_json(part)].concat();
            let shown = if secret.is_empty() {
                path
            } else {
                short_digest(path.as_bytes())
            };
            digests.insert(shown, short_digest(&content));
            continue;
        }
        pending.extend(
            fields
                .into_iter()
                .map(|(field, value)| (format!("{path}{field}"), value, depth + 1)),
        );
    }
    digests
}

/// How many digests a value would have if it were split completely.
pub(crate) fn count_values(value: &Value) -> usize {
    let count = match value {
        Value::Array(items) => items.iter().map(count_values).sum(),
        Value::Object(fields) => fields.values().map(count_values).sum(),
        _ => 1,
    };
    count.max(1)
}

/// Returns the fields of a value, or none if there are too many, or if the keys are data, which the
/// journal must not show.
fn fields_of(value: &Value, count_max: usize) -> Vec<(String, &Value)> {
    match value {
        Value::Array(items) if items.len() <= count_max => (0..)
            .zip(items)
            .map(|(index, item)| (format!("[{index}]"), item))
            .collect(),
        Value::Object(fields)
            if fields.len() <= count_max && fields.keys().all(|key| is_identifier(key)) =>
        {
            let mut fields =
                Vec::from_iter(fields.iter().map(|(key, field)| (format!(".{key}"), field)));
            fields.sort_by(|(one, _), (other, _)| one.cmp(other));
            fields
        }
        _ => Vec::new(),
    }
}

fn is_identifier(key: &str) -> bool {
    key.len() <= FIELD_NAME_BYTES_MAX
        && key.starts_with(|first: char| !first.is_numeric())
        && key
            .chars()
            .all(|each| each.is_alphanumeric() || each == '_')
}
