//! What the calls of the client take and return.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use tracing::warn;

use crate::client::Client;
use crate::consumer::Consumer;
use crate::context::ContextMessage;
use crate::delivery_pause::DeliveryPause;
use crate::errors::Error;
use crate::file::{
    File, ONLY_IN_TASKS, Origin, current_origin, finding_files, passed_on, reading_files,
};
use crate::finite::check;
use crate::inflight::Handled;
use crate::leases::Lease;
use crate::logs::report;
use crate::long_numbers;
use crate::missing_keys;
use crate::options::{AckOptions, Nack, Reply};
use crate::reference::too_large;
use crate::sealing::{Head, without_content};
use crate::sets::Sorted;
use crate::typed;
use crate::values::{Decoded, type_of_json, type_of_text};

/// The urgency of a message. The broker delivers the messages of a mailbox in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Priority {
    Critical,
    Urgent,
    #[default]
    Normal,
    Low,
}

impl Priority {
    /// The name in the protocol.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Urgent => "urgent",
            Self::Normal => "normal",
            Self::Low => "low",
        }
    }
}

impl FromStr for Priority {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        let all = [Self::Critical, Self::Urgent, Self::Normal, Self::Low];
        let invalid = || {
            format!(
                "invalid header mq9-priority: {name:?} is not one of critical, urgent, normal, low"
            )
        };
        all.into_iter()
            .find(|each| each.as_str() == name)
            .ok_or_else(|| Error::new("INVALID_HEADER", invalid()))
    }
}

/// What a message contains: bytes and text are sent unchanged, and all other values as JSON with [`json`].
#[derive(Clone, Debug)]
pub struct Payload {
    pub(crate) data: Result<Vec<u8>, Error>,
    /// The header `mq9-type`, or "".
    pub(crate) kind: &'static str,
    /// The files that have no reference in the data yet.
    pub(crate) files: Vec<File>,
}

impl Payload {
    pub(crate) fn bytes(&self) -> Result<&[u8], Error> {
        let data = self.data.as_ref().map_err(Error::clone)?;
        if self.files.is_empty() {
            Ok(data)
        } else {
            Err(Error::invalid_request(ONLY_IN_TASKS))
        }
    }
}

/// A payload that contains a value as JSON: `client.send(address, mq9::json(&order))`. That of a task can contain a [`File`].
pub fn json<T: Serialize + ?Sized>(value: &T) -> Payload {
    let (data, files) = finding_files(value, "payload", serde_json::to_vec);
    let kind = data.as_ref().map_or("", |data| type_of_json(data));
    Payload { data, kind, files }
}

pub(crate) fn not_json(failure: serde_json::Error) -> Error {
    Error::invalid_request(format_args!("JSON cannot represent the value: {failure}"))
}

impl<T: AsRef<[u8]>> From<T> for Payload {
    fn from(bytes: T) -> Self {
        let data = bytes.as_ref();
        Self {
            kind: if is_text::<T>() {
                type_of_text(data)
            } else {
                ""
            },
            data: Ok(data.to_vec()),
            files: Vec::new(),
        }
    }
}

/// Whether a type of the standard library contains text. Programs send JSON that they have encoded themselves as bytes.
fn is_text<T>() -> bool {
    let kind = typeid::of::<T>();
    kind == typeid::of::<&str>()
        || kind == typeid::of::<String>()
        || kind == typeid::of::<&String>()
        || kind == typeid::of::<&&str>()
        || kind == typeid::of::<Cow<'static, str>>()
        || kind == typeid::of::<Box<str>>()
        || kind == typeid::of::<Arc<str>>()
}

type IsSealed = bool;

/// Any JSON value, for example the card of an agent.
#[derive(Clone, Default)]
pub struct Json(pub(crate) Value, IsSealed, pub(crate) Option<Origin>);

impl Json {
    pub(crate) fn plain(value: Value) -> Self {
        Self(value, false, None)
    }

    /// A value of a task. If it was sealed, errors and `Debug` do not show it.
    pub(crate) fn of_task(value: Value, is_sealed: bool) -> Self {
        Self(value, is_sealed, None)
    }

    /// Sets the origin of the value. With an origin, the references in the value are files.
    pub(crate) fn with_files(self, origin: Option<Origin>) -> Self {
        Self(self.0, self.1, origin)
    }

    /// Convert a value. The error is INVALID_REQUEST if JSON cannot represent it.
    pub fn new<T: Serialize + ?Sized>(value: &T) -> Result<Self, Error> {
        Self::named(value, "value")
    }

    /// Converts a value to JSON. An error calls the value `name`.
    pub(crate) fn named<T: Serialize + ?Sized>(value: &T, name: &str) -> Result<Self, Error> {
        check(value, name)?;
        long_numbers::to_value(&Sorted(value))
            .map(Self::plain)
            .map_err(not_json)
    }

    /// Convert to a type of the program.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let invalid = |failure| Error::invalid_request(format_args!("unexpected JSON: {failure}"));
        without_content(
            reading_files(self.2.clone(), || typed::from_value(&self.0)).map_err(invalid),
            self.1,
        )
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl fmt::Debug for Json {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = long_numbers::rounded(&self.0);
        formatter
            .debug_tuple("Json")
            .field(if self.1 { &"(sealed)" } else { &*shown })
            .finish()
    }
}

impl fmt::Display for Json {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = if formatter.alternate() {
            format!("{:#}", self.0)
        } else {
            self.0.to_string()
        };
        formatter.write_str(&long_numbers::restored(json))
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_large = |number: &str| long_numbers::untyped_float(number).is_none();
        if let Some(place) = long_numbers::first_in(&self.0, is_large) {
            let place = if self.1 { "" } else { &place };
            return Err(serde::ser::Error::custom(format_args!(
                "serde would round the number at ${place}"
            )));
        }
        let value = long_numbers::rounded(&self.0);
        match &self.2 {
            Some(origin) => passed_on(value.into_owned(), origin).serialize(serializer),
            None => value.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer)
            .map(|value| Self::plain(value).with_files(current_origin()))
    }
}

/// Where a message came from: this can acknowledge and return it.
#[derive(Clone, Default)]
pub(crate) enum Source {
    #[default]
    Unleased,
    Consumer(Arc<Consumer>),
    Client(Client, Arc<Lease>),
}

/// One stored message.
#[derive(Clone)]
#[non_exhaustive]
pub struct Message {
    /// The id in its mailbox.
    pub msg_id: i64,
    /// The content, or for a large file only a reference: see [`open`](Self::open).
    pub payload: Vec<u8>,
    /// The urgency.
    pub priority: Priority,
    /// When the broker stored the message.
    pub create_time: SystemTime,
    /// The headers that the sender has set.
    pub headers: BTreeMap<String, String>,
    /// A new message replaces the older message with the same key.
    pub key: Option<String>,
    /// Words to select messages.
    pub tags: Vec<String>,
    /// The number of deliveries to the group, including this one; 0 without a group.
    pub deliveries: i64,
    /// When the message expires, if it does.
    pub expires_at: Option<SystemTime>,
    /// The fencing token of this delivery.
    pub fence: String,
    /// The id of the task that the message belongs to, or "".
    pub task: String,
    /// The number of deliveries of this task.
    pub attempt: i64,
    /// Earlier messages of the session, if the sender has asked for them.
    pub context: Vec<ContextMessage>,
    /// The number of earlier messages that did not fit.
    pub context_omitted: i64,
    /// The agent whose key has signed a sealed message; "" for other messages.
    pub sender: String,
    /// The id of a sealed message, which is the same if the broker repeats it; "" for other messages.
    pub sealed_id: String,
    /// Why the client cannot open a sealed message, or "". The payload then stays encrypted, and `value` and `json` return the
    /// error `NOT_SEALED`. Only `fetch`, `query` and `watch` return such messages.
    pub seal_error: String,
    /// The mailbox from which it was read, without the owner token.
    pub mail_address: String,
    pub(crate) head: Option<Arc<Head>>,
    /// Reads the content, if the payload has references.
    pub(crate) objects: Option<Origin>,
    pub(crate) source: Source,
    /// Whether the program has acknowledged (true) or returned (false) the message.
    pub(crate) outcome: Arc<OnceLock<bool>>,
}

impl fmt::Debug for Message {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = if self.is_sealed() {
            "(sealed)".into()
        } else if self.is_reference() {
            "(a file)".into()
        } else {
            String::from_utf8_lossy(&self.payload)
        };
        formatter
            .debug_struct("Message")
            .field("msg_id", &self.msg_id)
            .field("payload", &text)
            .finish_non_exhaustive()
    }
}

impl Message {
    /// The payload as text. Bytes that are not UTF-8 are replaced. For a large file, it is empty: see [`loaded`](Self::loaded).
    pub fn text(&self) -> String {
        if self.is_reference() {
            report(&format!(
                "message {} is a large file, and has no `text`: use `open`, `save` or `loaded`",
                self.msg_id
            ));
            return String::new();
        }
        String::from_utf8_lossy(&self.payload).into_owned()
    }

    /// What the sender has sent, as a type of the program: text, a number, a struct, or `Vec<u8>` for bytes that are no text.
    pub fn value<T: DeserializeOwned>(&self) -> Result<T, Error> {
        reading_files(self.origin(), || {
            without_content(
                Decoded::new(self.content()?, &self.headers).decode(),
                self.is_sealed(),
            )
        })
    }

    /// Decode the payload, which is JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let invalid =
            |failure| Error::invalid_request(format_args!("unexpected payload: {failure}"));
        reading_files(self.origin(), || {
            without_content(
                typed::from_slice(self.content()?).map_err(invalid),
                self.is_sealed(),
            )
        })
    }

    pub(crate) fn content(&self) -> Result<&[u8], Error> {
        if self.is_reference() {
            return Err(too_large(&format!(
                "the message has {} bytes in the object store; use `open`, `save` or `loaded`",
                self.size()
            )));
        }
        if self.seal_error.is_empty() {
            Ok(&self.payload)
        } else {
            Err(Error::not_sealed(&self.seal_error))
        }
    }

    /// Whether the client has opened the message.
    pub(crate) fn is_sealed(&self) -> bool {
        !self.sender.is_empty()
    }

    /// Acknowledge this message now. Returns once the acknowledgement is durable.
    ///
    /// Returns false if the lease has ended, for example because this program was not connected for too long. Then
    /// another worker has the message, or will get it.
    pub async fn ack(&self) -> Result<bool, Error> {
        if self.outcome.get() == Some(&true) {
            return Ok(true);
        }
        let is_acknowledged = match &self.source {
            Source::Unleased => return Err(without_lease()),
            Source::Consumer(consumer) => consumer.ack(self).await?,
            Source::Client(client, lease) => {
                lease.finish(self.msg_id);
                let options = AckOptions {
                    fence: Some(self.fence.clone()),
                    ..Default::default()
                };
                match client
                    .acknowledge(
                        &lease.mail_address,
                        &lease.group_name,
                        vec![self.msg_id],
                        options,
                    )
                    .await
                {
                    Err(Error::DeliveryLost(_) | Error::NotFound(_)) => false,
                    result => result.map(|()| true)?,
                }
            }
        };
        if is_acknowledged {
            let _ = self.outcome.set(true);
        }
        Ok(is_acknowledged)
    }

    /// Return this message to the group. By default, the pause before the next delivery grows with each delivery.
    pub fn nack(&self) -> Nack<Reply<()>> {
        let message = self.clone();
        Nack::call(move |options| message.return_to_group(options.delay, options.reason))
    }

    pub(crate) fn handled(&self) -> Handled {
        (self.msg_id, self.create_time)
    }

    pub(crate) async fn return_to_group(
        self,
        delay: Option<Duration>,
        reason: Option<String>,
    ) -> Result<(), Error> {
        self.give_back(
            "retry",
            AckOptions {
                delay,
                reason,
                ..Default::default()
            },
        )
        .await
    }

    /// Release the task of this message for a worker that has its keys.
    pub(crate) async fn wait_for_key(self, reason: String) {
        let msg_id = self.msg_id;
        report(&format!(
            "message {msg_id} waits for a worker with its keys: {reason}"
        ));
        let options = AckOptions {
            delay: Some(missing_keys::delay(&self)),
            reason: Some(reason),
            ..Default::default()
        };
        if let Err(failure) = self.give_back("release", options).await {
            warn!("message {msg_id} is delivered again when its lease expires: {failure}");
        }
    }

    /// Make the message a dead letter before the program sees it, or let its task wait for a key.
    pub(crate) async fn refuse(self, mail_address: &str, reason: &str) {
        let (msg_id, address, reason) = (
            self.msg_id,
            public_address(mail_address),
            format!("NOT_SEALED: {reason}"),
        );
        if missing_keys::must_wait(&self) {
            return self.wait_for_key(reason).await;
        }
        report(&format!(
            "message {msg_id} of {address} becomes a dead letter: {reason}"
        ));
        if let Err(failure) = self
            .give_back(
                "dead",
                AckOptions {
                    reason: Some(reason),
                    ..Default::default()
                },
            )
            .await
        {
            warn!(
                "message {msg_id} of {address} is delivered again when its lease expires: {failure}"
            );
        }
    }

    /// Returns the message to its group. With the outcome "release", the delivery does not count as
    /// an attempt.
    pub(crate) async fn give_back(self, outcome: &str, options: AckOptions) -> Result<(), Error> {
        if self.outcome.get() == Some(&true) {
            return Err(Error::invalid_request(format_args!(
                "message {} is acknowledged already",
                self.msg_id
            )));
        }
        let (client, lease) = match self.source {
            Source::Unleased => return Err(without_lease()),
            Source::Client(client, lease) => (client, lease),
            Source::Consumer(consumer) => match consumer.on_returned(self.msg_id, &self.fence) {
                Some(lease) => (consumer.client.clone(), lease),
                None if self.fence.is_empty() || consumer.ended.happened() => return Ok(()),
                None => {
                    // An earlier call may have failed. If the broker rejects this one, the group has the message already.
                    let options = AckOptions {
                        outcome: Some(outcome.into()),
                        fence: Some(self.fence),
                        ..options
                    };
                    let (client, ids) = (&consumer.client, vec![self.msg_id]);
                    let result = client
                        .acknowledge(consumer.mail_address(), &consumer.group_name, ids, options)
                        .await;
                    return result.or_else(|failure| {
                        if failure.is_retryable() {
                            Err(failure)
                        } else {
                            Ok(())
                        }
                    });
                }
            },
        };
        lease.finish(self.msg_id);
        let (outcome, fence) = (Some(outcome.into()), Some(lease.fence.clone()));
        let options = AckOptions {
            outcome,
            fence,
            ..options
        };
        client
            .acknowledge(
                &lease.mail_address,
                &lease.group_name,
                vec![self.msg_id],
                options,
            )
            .await?;
        let _ = self.outcome.set(false);
        Ok(())
    }
}

fn without_lease() -> Error {
    Error::invalid_request(
        "this message was read without a lease, so it cannot be acknowledged; use receive or consume",
    )
}

/// The messages of an acknowledgement: one id, which includes the messages before it, or exactly those of a list.
#[derive(Clone, Debug)]
pub struct MsgIds {
    pub(crate) ids: Vec<i64>,
    pub(crate) is_single: bool,
}

impl From<i64> for MsgIds {
    fn from(msg_id: i64) -> Self {
        Self {
            ids: vec![msg_id],
            is_single: true,
        }
    }
}

impl From<Vec<i64>> for MsgIds {
    fn from(ids: Vec<i64>) -> Self {
        Self {
            ids,
            is_single: false,
        }
    }
}

/// A new mailbox.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Mailbox {
    /// The complete address. Who knows it can read the mailbox.
    pub address: String,
    /// The address for other clients: of a private mailbox, the part that permits only sending.
    pub send_address: String,
    /// Whether this call has created the mailbox.
    pub is_new: bool,
    /// The lifetime of the mailbox and its messages; zero means unlimited.
    pub ttl: Duration,
    /// When the mailbox expires, if it does.
    pub expires_at: Option<SystemTime>,
}

/// A sent message, which is durable.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Receipt {
    /// -1 if the message is delayed or quarantined: it gets its id later.
    pub msg_id: i64,
    /// Whether the broker had already stored this message.
    pub duplicate: bool,
    /// Whether the message becomes due later.
    pub delayed: bool,
    /// Whether the content policy holds the message back for a review.
    pub quarantined: bool,
    /// Names a delayed message for [`Client::delayed_cancel`] and [`Client::delayed_move`]; "" for other messages. It is a
    /// secret.
    pub delay_id: String,
}

/// One page of results. Pass `next` as `after` to get the next page.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page<T> {
    /// The results.
    pub items: Vec<T>,
    /// The position after this page, or `None` at the end.
    pub next: Option<String>,
}

/// One page of agents, the best match first.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Agents {
    /// The cards of the agents.
    pub agents: Vec<Json>,
    /// The number of matching agents of all pages.
    pub total: i64,
    /// Whether a broker or another cluster did not reply in time, so that agents can be missing.
    pub partial: bool,
}

/// A consumer group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The name.
    pub name: String,
    /// The number of unacknowledged messages.
    pub lag: i64,
    /// How many of them are delivered.
    pub unacked: i64,
    /// When a client last used it.
    pub used_at: Option<SystemTime>,
}

/// The state of one mailbox.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(missing_docs)] // the options of Client::mailbox_create explain the settings
pub struct MailboxInfo {
    pub mail_address: String,
    pub ttl: Duration,
    pub expires_at: Option<SystemTime>,
    pub created_at: Option<SystemTime>,
    pub desc: String,
    pub public: bool,
    pub storage: String,
    pub max_deliver: i64,
    pub dead_letter: String,
    /// The number of readable messages.
    pub messages: i64,
    /// The number of messages that are not due yet.
    pub delayed: i64,
    pub bytes: i64,
    pub last_msg_id: i64,
    pub groups: Vec<GroupInfo>,
    /// To make space, the broker has removed acknowledged messages up to this id.
    pub removed_msg_id: i64,
    pub retention: String,
    pub group_keep: Duration,
    /// The name of the agent that the mailbox belongs to.
    pub agent: String,
    pub key_limit: i64,
    /// See [`CreateMailbox::hold_key`](crate::CreateMailbox::hold_key).
    pub hold_key: bool,
    /// Only while the mailbox is paused.
    pub delivery_pause: Option<DeliveryPause>,
    pub rate_limit: f64,
    pub overtake_limit: i64,
    pub attempt_timeout: Duration,
    pub ack_wait: Duration,
    pub retry_delay: Vec<Duration>,
    pub task_keep: Duration,
}

/// The part of an address that permits only SEND.
pub(crate) fn public_address(address: &str) -> &str {
    address.split('~').next().unwrap_or_default()
}
