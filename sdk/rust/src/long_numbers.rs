//! Keeps the numbers that a `serde_json::Value` would round, such as 98765432109876543.21.
//!
//! The feature `arbitrary_precision` would do this, but Cargo would turn it on for the whole
//! program, where it breaks untagged enums. So inside the client, such a number is a text that
//! begins with a random mark. `typed` reads it, and [`restored`] makes it a number again.

use std::borrow::Cow;
use std::iter::from_fn;
use std::ops::Range;
use std::sync::LazyLock;

use serde::Serialize;
use serde_json::{Number, Value};

use crate::environment::variable;

const EXACT_CHARS_MAX: usize = 15; // a double keeps every number of this length
const DOUBLE_DIGITS: usize = 17; // they identify every double

/// No sender knows it, so no text of a program becomes a number.
static MARK: LazyLock<String> = LazyLock::new(|| format!("{:032x}:", rand::random::<u128>()));

/// Parses JSON, and marks its long numbers.
pub(crate) fn parse(json: &[u8]) -> serde_json::Result<Value> {
    let rounded = serde_json::from_slice(json)?;
    Ok(marked(json).unwrap_or(rounded))
}

/// Converts a value of the program. Only the detour through text keeps an integer above 64 bits.
pub(crate) fn to_value<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Value> {
    serde_json::to_value(value).or_else(|_| parse(&serde_json::to_vec(value)?))
}

/// Parses valid JSON if it has a long number.
pub(crate) fn marked(json: &[u8]) -> Option<Value> {
    let (mut copy, mut copied) = (Vec::new(), 0);
    for place in long_or_scaled(json, EXACT_CHARS_MAX) {
        let number = std::str::from_utf8(&json[place.clone()]).ok()?;
        if !fits_value(number) {
            copy.extend(&json[copied..place.start]);
            copy.extend(format!("\"{}{number}\"", *MARK).bytes());
            copied = place.end;
        }
    }
    if copy.is_empty() {
        return None;
    }
    copy.extend(&json[copied..]);
    serde_json::from_slice(&copy).ok()
}

/// The places of the numbers that have more characters than this, or an exponent.
pub(crate) fn long_or_scaled(json: &[u8], chars_max: usize) -> impl Iterator<Item = Range<usize>> {
    let (mut at, mut is_in_text) = (0, false);
    let numbers = from_fn(move || {
        loop {
            match *json.get(at)? {
                b'\\' => at += 1,
                b'"' => is_in_text = !is_in_text,
                b'-' | b'0'..=b'9' if !is_in_text => {
                    let start = at;
                    at += json[at..]
                        .iter()
                        .take_while(|each| b"0123456789+-.eE".contains(each))
                        .count();
                    return Some(start..at);
                }
                _ => {}
            }
            at += 1;
        }
    });
    numbers.filter(move |place| {
        place.len() > chars_max || json[place.clone()].iter().any(u8::is_ascii_alphabetic)
    })
}

fn fits_value(text: &str) -> bool {
    let Ok(number) = text.parse::<Number>() else {
        return false;
    };
    let digits = significant_digits(text);
    if significant_digits(&number.to_string()) == digits {
        return true;
    }
    // Some languages print a double with more digits than it needs.
    let is_double = text.contains('.') && (1..=DOUBLE_DIGITS).contains(&digits.len());
    let prints_them =
        |nearest| significant_digits(&format!("{nearest:.*e}", digits.len() - 1)) == digits;
    is_double && number.as_f64().is_some_and(prints_them)
}

/// The digits of a number without its sign, its point, its exponent and the zeros at both ends.
pub(crate) fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').into()
}

/// The text of a value that is a long number.
pub(crate) fn digits_of(value: &Value) -> Option<&str> {
    value.as_str()?.strip_prefix(&*MARK)
}

/// Whether the program prefers an error to a float that changes a number.
pub(crate) fn must_be_exact() -> bool {
    let given = variable("MQ9_EXACT_NUMBERS").unwrap_or_default();
    matches!(given.to_lowercase().as_str(), "1" | "true" | "yes" | "on")
}

/// The nearest float of a long number, for a program that declares no type. Up to 15 digits before
/// the point, it is usually an average from a database, which nobody needs exactly.
pub(crate) fn untyped_float(number: &str) -> Option<f64> {
    let unsigned = number.trim_start_matches('-');
    let whole_digits = unsigned.bytes().take_while(u8::is_ascii_digit).count();
    if whole_digits > EXACT_CHARS_MAX && must_be_exact() {
        return None;
    }
    number.parse().ok()
}

/// The place of the first long number in a value that passes the test.
pub(crate) fn first_in(value: &Value, test: fn(&str) -> bool) -> Option<String> {
    match value {
        Value::Array(items) => (0..)
            .zip(items)
            .find_map(|(index, item)| Some(format!("[{index}]{}", first_in(item, test)?))),
        Value::Object(fields) => fields
            .iter()
            .find_map(|(name, field)| Some(format!(".{name}{}", first_in(field, test)?))),
        _ => test(digits_of(value)?).then(String::new),
    }
}

/// Replaces the marked texts in JSON with their numbers.
pub(crate) fn restored(json: String) -> String {
    if !json.contains(&*MARK) {
        return json;
    }
    let opening = format!("\"{}", *MARK);
    let mut parts = json.split(&opening);
    let mut whole = String::from(parts.next().unwrap_or_default());
    whole.extend(parts.map(|part| part.replacen('"', "", 1)));
    whole
}

/// The JSON of a value that can have long numbers.
pub(crate) fn json_text(value: &Value) -> String {
    restored(value.to_string())
}

/// The value as serde_json parses it. The digests in journals are made from this form.
pub(crate) fn rounded(value: &Value) -> Cow<'_, Value> {
    first_in(value, |_| true)
        .and_then(|_| serde_json::from_str(&json_text(value)).ok())
        .map_or(Cow::Borrowed(value), Cow::Owned)
}
