//! Values and their bytes: a value arrives as it was sent. docs/design/clients.md#values gives the reasons for the rules.
//!
//! Bytes are sent unchanged, text as UTF-8, and all other values as JSON. The header `mq9-type` is necessary if the receiver
//! would otherwise get another value: for JSON that is no object or list, and for text that looks like one.

use serde::de::value::SeqDeserializer;
use serde::de::{DeserializeOwned, value};
use serde_json::Value;

use crate::errors::Error;
use crate::long_numbers;
use crate::options::Headers;
use crate::spellings::typing_error;
use crate::typed;
use crate::wire::header;

pub(crate) const TYPE: &str = "mq9-type";
pub(crate) const JSON: &str = "json";
pub(crate) const TEXT: &str = "text";

/// The `mq9-type` for text, or "".
pub(crate) fn type_of_text(text: &[u8]) -> &'static str {
    let last = text.iter().rfind(|each| !b" \t\r\n".contains(each));
    if starts_like_json(text) && matches!(last, Some(b'}' | b']')) {
        TEXT
    } else {
        ""
    }
}

/// The `mq9-type` for JSON, or "".
pub(crate) fn type_of_json(json: &[u8]) -> &'static str {
    if starts_like_json(json) { "" } else { JSON }
}

fn starts_like_json(payload: &[u8]) -> bool {
    matches!(payload.first(), Some(b'{' | b'['))
}

/// What a sender has sent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Decoded {
    Json(Value),
    Bytes(Vec<u8>),
}

impl Decoded {
    pub fn new(payload: &[u8], headers: &Headers) -> Self {
        let Ok(text) = std::str::from_utf8(payload) else {
            return Self::Bytes(payload.into());
        };
        let kind = header(headers, TYPE).unwrap_or_default();
        let is_json = kind == JSON || (kind != TEXT && starts_like_json(payload));
        let value = is_json.then(|| long_numbers::parse(payload).ok()).flatten();
        Self::Json(value.unwrap_or_else(|| text.into()))
    }

    /// The value as a type of the program. Text and JSON are tried both, because not all clients mark the type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let value = match self {
            Self::Json(value) => value,
            Self::Bytes(bytes) => {
                let items = SeqDeserializer::<_, value::Error>::new(bytes.iter().copied());
                return T::deserialize(items).map_err(|failure| unexpected(&failure));
            }
        };
        let other = || match value {
            Value::String(text) if long_numbers::digits_of(value).is_none() => {
                typed::from_slice(text.as_bytes()).ok()
            }
            Value::Object(_) | Value::Array(_) | Value::Null => None,
            scalar => T::deserialize(Value::String(long_numbers::json_text(scalar))).ok(),
        };
        typed::from_value(value).or_else(|failure| other().ok_or_else(|| unexpected(&failure)))
    }

    /// Why a person must correct this answer: it has another type, or may have a typing error.
    pub fn refusal<T: DeserializeOwned>(&self) -> Option<String> {
        let failure = self
            .decode::<T>()
            .err()
            .map(|failure| failure.text().into());
        let Self::Json(value) = self else {
            return failure;
        };
        // A person can only type text, so the JSON in it has the better reason.
        let is_read_as_json = typed::read::<T>(value).0.is_err();
        let text = value.as_str().filter(|_| is_read_as_json);
        match text.and_then(|text| long_numbers::parse(text.as_bytes()).ok()) {
            Some(inner) => typing_error::<T>(&inner)
                .or_else(|| Some(typed::read::<T>(&inner).0.err()?.to_string())),
            None => typing_error::<T>(value).or(failure),
        }
    }

    /// Returns the value as JSON. Bytes are a list of numbers, which serde reads as `Vec<u8>`.
    pub fn into_json(self) -> Value {
        match self {
            Self::Json(value) => value,
            Self::Bytes(bytes) => bytes.into(),
        }
    }
}

fn unexpected(failure: &dyn std::error::Error) -> Error {
    Error::invalid_request(format_args!("unexpected value: {failure}"))
}
