//! Reaches a task by the `msg_id` of its caller. docs/design/tasks.md#search has the protocol.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde_json::{Value, json};

use crate::client::Client;
use crate::errors::Error;
use crate::long_numbers;
use crate::message::{Json, Payload, public_address};
use crate::options::{FindTask, Reply, SendMessage, SendOptions};
use crate::sealing::{MessageSeal, TaskSeal};
use crate::task::Task;

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-'); // in a subject

const TASK_ID_BYTES: usize = 26;

/// A `msg_id` can equal the id of another task, which the broker prefers unless a character is escaped.
fn subject_token(msg_id: &str) -> String {
    let token = utf8_percent_encode(msg_id, ENCODED).to_string();
    if token.len() == TASK_ID_BYTES && !token.contains('%') {
        return format!("%{:02X}{}", token.as_bytes()[0], &token[1..]);
    }
    token
}

impl Client {
    /// The task that was submitted with this `msg_id`. The error is `NotFound` unless this user has submitted it, or may read
    /// the mailbox.
    pub fn find_task(&self, mail_address: &str, msg_id: &str) -> FindTask<Reply<Task>> {
        let (client, to, msg_id) = (self.clone(), mail_address.to_owned(), msg_id.to_owned());
        FindTask::call(move |options| async move {
            if msg_id.is_empty() {
                return Err(Error::invalid_request(
                    "`find_task` needs the `msg_id` of the task",
                ));
            }
            let tokens = [&*to, &subject_token(&msg_id)];
            let get = || client.call("TASK.GET", &tokens, json!({"limit": 0}));
            let reply = match get().await {
                // The owner finds the tasks of all users.
                Err(failure)
                    if failure.code() == "TASK_NOT_FOUND"
                        && client.try_key(&client.known_address(&to)).await =>
                {
                    get().await
                }
                reply => reply,
            }?;
            let address = client.known_address(&to);
            let options = SendOptions {
                msg_id: Some(msg_id),
                seal_for: options.seal_for,
                ..SendOptions::default()
            };
            client.submitted(
                &address,
                &json!({"task": reply["task"]}),
                MessageSeal::of(&address, &options),
            )
        })
    }

    /// Signal the open task with this [`msg_id`](SendMessage::msg_id), which is required. If there is none, the same commit
    /// submits it with this payload. The error is `TaskEnded` if the task has ended within the deduplication window.
    pub fn signal_or_submit(
        &self,
        mail_address: &str,
        payload: impl Into<Payload>,
        signal: &str,
        value: &(impl Serialize + ?Sized),
    ) -> SendMessage<Reply<Task>> {
        let (client, to, mut payload) = (self.clone(), mail_address.to_owned(), payload.into());
        let (name, value) = (signal.to_owned(), Json::new(value));
        SendMessage::call(move |mut options| async move {
            if options.msg_id.as_ref().is_none_or(String::is_empty) {
                return Err(Error::invalid_request(
                    "`signal_or_submit` needs a `msg_id`, which identifies the task",
                ));
            }
            let id = &options
                .signal_id
                .take()
                .filter(|id| !id.is_empty())
                .unwrap_or_else(|| client.core.ids.next());
            let (client, name, value) = (&client, &name, &value?);
            client
                .attach_files(&to, &mut payload, &mut options, None)
                .await?;
            let (payload, options) = (&payload, &options);
            let submit = |address: String| async move {
                let seal = MessageSeal::of(&address, options);
                let of_task = |seal: MessageSeal| TaskSeal {
                    address: public_address(&address).into(),
                    id: seal.head.id,
                    agent: seal.recipient,
                };
                let mut signal =
                    client.signal_fields(seal.clone().map(of_task).as_ref(), name, value)?;
                signal["id"] = id.as_str().into();
                let headers = [("mq9-task", "new"), ("mq9-signal", &ascii_json(&signal))];
                let reply = client
                    .post(&address, payload, options.clone(), &headers, seal.clone())
                    .await?;
                client.submitted(&address, &reply, seal)
            };
            client.at_address(&to, submit).await
        })
    }
}

/// JSON that a header can contain.
pub(crate) fn ascii_json(value: &Value) -> String {
    let escaped = |unit: u16| {
        if unit < 0x7f {
            char::from(unit as u8).into()
        } else {
            format!("\\u{unit:04x}")
        }
    };
    long_numbers::json_text(value)
        .encode_utf16()
        .map(escaped)
        .collect()
}
