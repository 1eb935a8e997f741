//! The earlier messages of a session, which the broker delivers in the header `mq9-context`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::message::Message;
use crate::wire::{header, unix_ms};

pub(crate) const CONTEXT: &str = "mq9-context";

/// An earlier message of a session: [`Message::context`]. Other agents have written its text, so a prompt must quote it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ContextMessage {
    /// The id of the message in the mailbox of the session.
    pub id: i64,
    /// When the broker stored it.
    pub time: SystemTime,
    /// The address to which it was sent.
    pub to: String,
    /// Who speaks: "caller", "agent" or "note". Empty if the stored context names none.
    pub role: String,
    /// The payload of the message.
    pub text: String,
    /// Whether the broker has shortened the text.
    pub cut: bool,
    /// Whether it is the summary of the session.
    pub summary: bool,
}

impl ContextMessage {
    pub(crate) fn to_json(&self) -> Value {
        let Self {
            id,
            time,
            to,
            role,
            text,
            cut,
            summary,
        } = self;
        json!({"id": id, "time_ms": unix_ms(*time), "to": to, "role": role, "text": text, "cut": cut, "summary": summary})
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireContext {
    messages: Vec<WireEarlier>,
    omitted: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireEarlier {
    id: i64,
    time_ms: u64,
    to: String,
    role: String,
    text: String,
    cut: bool,
    summary: bool,
}

/// Move the header to the fields of the message. A SEND must not contain it in this form. A message that the client cannot
/// open stays as it is stored.
pub(crate) fn take_context(message: &mut Message) {
    let Some(text) = header(&message.headers, CONTEXT).filter(|_| message.seal_error.is_empty())
    else {
        return;
    };
    // A message that an earlier release has stored can have the number that its sender has set.
    let context: WireContext = serde_json::from_str(text).unwrap_or_default();
    message
        .headers
        .retain(|name, _| !name.eq_ignore_ascii_case(CONTEXT));
    let earlier = |WireEarlier {
                       id,
                       time_ms,
                       to,
                       role,
                       text,
                       cut,
                       summary,
                   }| {
        let time = UNIX_EPOCH
            .checked_add(Duration::from_millis(time_ms))
            .unwrap_or(UNIX_EPOCH);
        ContextMessage {
            id,
            time,
            to,
            role,
            text,
            cut,
            summary,
        }
    };
    (message.context, message.context_omitted) = (
        context.messages.into_iter().map(earlier).collect(),
        context.omitted,
    );
}

/// The header that `take_context` has taken.
pub(crate) fn context_header(message: &Message) -> Option<String> {
    let messages: Vec<Value> = message
        .context
        .iter()
        .map(ContextMessage::to_json)
        .collect();
    let omitted = message.context_omitted;
    (!messages.is_empty() || omitted != 0)
        .then(|| json!({"messages": messages, "omitted": omitted}).to_string())
}
