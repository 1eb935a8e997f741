//! One method per mq9 command.
//!
//! Every call has a deadline. Until then, the client repeats a request that the broker cannot serve at the moment. This
//! is safe: SEND has an mq9-msg-id, and repeating another command changes nothing.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::agent_key::known_key;
use crate::client::Client;
use crate::connection::Token;
use crate::consumer::LEASE;
use crate::context::take_context;
use crate::delivery_pause::DeliveryPause;
use crate::errors::Error;
use crate::message::{
    Agents, GroupInfo, Json, Mailbox, MailboxInfo, Message, MsgIds, Page, Payload, Receipt,
    public_address,
};
use crate::options::{
    Ack, AckOptions, CreateMailbox, Discover, Exclude, Fetch, FetchOptions, Headers, ListMailboxes,
    MailboxOptions, MailboxSettings, Nack, Reply, SendMessage, SendOptions, Unregister,
    UpdateMailbox,
};
use crate::own_agents::derived_addresses;
use crate::queries::MessagePage;
use crate::replay::journal::FORMAT;
use crate::request_ids::with_request_id;
use crate::retry::{Backoff, either, is_late};
use crate::sealing::MessageSeal;
use crate::spans::{Context, Span};
use crate::times::{duration_s, seconds, seconds_list, unix_s};
use crate::wire::{
    body, encode_message, integer, leased_from, list, milliseconds, not_empty, optional_text,
    reply_fields, send_headers, short_reason, subject, target, text, time_s, unix_ms,
};

// A broker may first load its language model, so REGISTER and DISCOVER wait this many more deadlines.
pub(crate) const MODEL_WAITS: u32 = 3;
const ACK_IDS_MAX: usize = 1000; // in one request
pub(crate) const FETCH_MESSAGES: usize = 100;
pub(crate) const FETCH_WAIT: Duration = Duration::from_millis(500);
// Without MSG.CANCEL: the broker remembers a cancellation, so "not found" for a repeated one means that it was too late.
const REMOVALS: [&str; 6] = [
    "MAILBOX.REMOVE",
    "GROUP.REMOVE",
    "MSG.DELETE",
    "AGENT.UNREGISTER",
    "SCHEDULE.REMOVE",
    "WEBHOOK.REMOVE",
];

/// The reply to a FETCH.
pub(crate) struct Batch {
    pub messages: Vec<Message>,
    /// The length of the lease: as requested, or as the mailbox defines it.
    pub lease: Duration,
    /// No matching message before the newest one is missing.
    pub is_complete: bool,
}

/// A request that the client may send several times.
#[derive(Clone)]
pub(crate) struct Request {
    pub subject: String,
    pub headers: Headers,
    /// For how long the broker may wait before it replies.
    pub wait: Duration,
    /// Whether the caller gets every error at once.
    pub is_final: bool,
}

impl Request {
    pub fn new(subject: String) -> Self {
        Self {
            subject,
            headers: Headers::new(),
            wait: Duration::ZERO,
            is_final: false,
        }
    }
}

/// What has happened before one attempt of a request.
#[derive(Clone, Copy, Default)]
pub(crate) struct Earlier {
    /// The response of an earlier attempt was lost, so its effect is unknown.
    pub is_lost: bool,
    /// The time that earlier attempts and reconnects have taken. A long poll waits only for the
    /// rest of its time, or else it would miss its deadline.
    pub spent: Duration,
}

/// The body of a command. If it is a long poll, `spent` is a part of its wait.
fn body_after(fields: &Value, spent: Duration) -> Vec<u8> {
    let wait_ms = fields["max_wait_ms"].as_u64();
    let Some(wait_ms) = wait_ms.filter(|_| !spent.is_zero()) else {
        return body(fields);
    };
    let mut fields = fields.clone();
    fields["max_wait_ms"] = wait_ms.saturating_sub(milliseconds(spent)).into();
    body(&fields)
}

pub(crate) fn since(time: Option<SystemTime>) -> Option<i64> {
    time.map(unix_ms)
}

impl Client {
    /// Send a request until it succeeds, or fails with an error that a retry cannot fix, or the deadline passes.
    ///
    /// The second result says whether the response of an attempt was lost. Then the caller cannot
    /// know the effect of that attempt.
    pub(crate) async fn exchange<T>(
        &self,
        request: &Request,
        body: impl Fn(Earlier) -> Vec<u8>,
        decode: impl Fn(&[u8]) -> Result<T, Error>,
    ) -> (Result<T, Error>, bool) {
        if self.core.closing.happened() {
            return (Err(Error::invalid_request("the client is closed")), false);
        }
        let _running = self.core.running_call();
        let identified = with_request_id(request);
        let request = identified.as_ref().unwrap_or(request);
        let (token, start, mut earlier) = (rand::random(), Instant::now(), Earlier::default());
        loop {
            let (result, is_lost) = self
                .exchange_until_deadline(request, token, earlier, &body, &decode)
                .await;
            let Some(failure) = result
                .as_ref()
                .err()
                .filter(|failure| self.patience.waits_out(failure))
            else {
                return (result, is_lost);
            };
            earlier = Earlier {
                is_lost: is_lost || matches!(failure, Error::Timeout(_)),
                spent: start.elapsed(),
            };
        }
    }

    /// The part of `exchange` that has one deadline.
    async fn exchange_until_deadline<T>(
        &self,
        request: &Request,
        token: Token,
        earlier: Earlier,
        body: &impl Fn(Earlier) -> Vec<u8>,
        decode: &impl Fn(&[u8]) -> Result<T, Error>,
    ) -> (Result<T, Error>, bool) {
        let connection = &self.core.connection;
        let limit = self
            .patience
            .limit(self.timeout.saturating_add(request.wait));
        let (mut at_deadline, mut is_lost) = (None, earlier.is_lost); // without a reason, the error at the deadline is TIMEOUT
        let attempts = async {
            let (mut pauses, start) = (Backoff::new(), Instant::now());
            let congested_before = connection.congestion().total();
            let mut spent = Duration::ZERO;
            loop {
                if !connection.is_connected() {
                    at_deadline = Some(Error::unavailable(connection.health().not_connected()));
                    connection.connected().await?;
                    spent = start.elapsed();
                }
                at_deadline = None;
                let payload = body(Earlier {
                    is_lost,
                    spent: earlier.spent + spent,
                });
                let response = connection.request(request, payload, token).await;
                let failure = match response.and_then(|reply| decode(&reply)) {
                    Ok(result) => return Ok(result),
                    Err(failure) => failure,
                };
                is_lost |= failure.is_response_lost();
                if !matches!(failure, Error::Unavailable(_)) || request.is_final {
                    return Err(failure);
                }
                let is_lost_by_broker = failure.to_string().contains("it is not known whether");
                is_lost |= is_lost_by_broker;
                let has_reason = !failure.is_response_lost();
                if has_reason {
                    self.patience.on_refused(&failure);
                    at_deadline = Some(failure);
                }
                pauses.pause().await;
                spent = start.elapsed();
                let congested = connection.congestion().total() - congested_before;
                if has_reason && is_late(spent.saturating_sub(congested), limit) {
                    pending::<()>().await;
                }
            }
        };
        let result = connection.within(limit, Some(token), pin!(attempts)).await;
        if let Some(result) = result {
            return (result, is_lost);
        }
        let failure = match at_deadline {
            // The cause can have changed while the call has waited.
            Some(_) if !connection.is_connected() => {
                Error::unavailable(connection.health().not_connected())
            }
            Some(failure) => failure,
            None => {
                let seconds = limit.as_millis() as f64 / 1000.0;
                Error::new("TIMEOUT", format!("no reply within {seconds} s"))
            }
        };
        (Err(failure), is_lost)
    }

    /// Send a command and return the fields of its reply. The first token is an address or a name.
    pub(crate) async fn call(
        &self,
        command: &str,
        tokens: &[&str],
        fields: Value,
    ) -> Result<Value, Error> {
        let ([to, others @ ..], fields) = (tokens, &fields) else {
            return self.call_exact(command, tokens, &fields).await;
        };
        let call = |address: String| async move {
            self.call_exact(command, &[&[&*address], others].concat(), fields)
                .await
        };
        self.at_address(to, call).await
    }

    async fn call_exact(
        &self,
        command: &str,
        tokens: &[&str],
        fields: &Value,
    ) -> Result<Value, Error> {
        let used = tokens
            .first()
            .map(|address| self.core.own_agents.complete(address));
        let (mut result, mut is_lost) = self.call_once(command, tokens, fields).await?;
        if let (Err(failure), [address, ..], Some(used)) = (&result, tokens, &used)
            && self.opens_with_key(failure, address, used).await
        {
            (result, is_lost) = self.call_once(command, tokens, fields).await?;
        }
        // For an object in a mailbox, a missing mailbox does not count: the address can be wrong.
        let is_removed = |code: &str| {
            REMOVALS.contains(&command)
                && (code != "MAILBOX_NOT_FOUND" || command == "MAILBOX.REMOVE")
        };
        match result {
            // An earlier attempt has removed the object.
            Err(ref failure @ Error::NotFound(_)) if is_lost && is_removed(failure.code()) => Ok(Value::Null),
            Err(failure @ Error::AlreadyExists(_)) if is_lost => Err(failure
                .with_note("; the response of an earlier attempt was lost, and that attempt may have created the mailbox")),
            result => result,
        }
    }

    /// Try the agent key for a mailbox that does not seem to exist: it may belong to an agent that another program of this user
    /// runs. Returns whether the same command can succeed now.
    ///
    /// `used` is the address that has failed. A concurrent call may have found a better one.
    async fn opens_with_key(&self, failure: &Error, address: &str, used: &str) -> bool {
        failure.code() == "MAILBOX_NOT_FOUND"
            && (self.try_key(address).await || self.core.own_agents.complete(address) != used)
    }

    pub(crate) async fn try_key(&self, address: &str) -> bool {
        if address.contains('~') || self.core.own_agents.complete(address) != address {
            return false;
        }
        for complete in derived_addresses(&known_key(), address) {
            if self.exact_mailbox_info(&complete).await.is_ok() {
                self.core.own_agents.open(complete);
                return true;
            }
        }
        false
    }

    /// The outer error: nothing was sent. Otherwise the result of `exchange`.
    async fn call_once(
        &self,
        command: &str,
        tokens: &[&str],
        fields: &Value,
    ) -> Result<(Result<Value, Error>, bool), Error> {
        let target = match tokens {
            [address, others @ ..] => self.target(command, address, others)?,
            [] => subject(command, &[])?,
        };
        Ok(self
            .exchange(&Request::new(target), |_| body(fields), reply_fields)
            .await)
    }

    /// The subject of a command for the owner of a mailbox. For the agents of this program, the public address is enough.
    pub(crate) fn target(
        &self,
        command: &str,
        mail_address: &str,
        tokens: &[&str],
    ) -> Result<String, Error> {
        let address = self.core.own_agents.complete(mail_address);
        subject(command, &[&[address.as_str()], tokens].concat())
    }

    pub(crate) async fn send_command(
        &self,
        request: Request,
        fields: &Value,
    ) -> Result<Value, Error> {
        let data = |earlier: Earlier| body_after(fields, earlier.spent);
        self.exchange(&request, data, reply_fields).await.0
    }

    pub(crate) async fn call_model(&self, command: &str, fields: &Value) -> Result<Value, Error> {
        let wait = self.timeout.saturating_mul(MODEL_WAITS);
        self.send_command(
            Request {
                wait,
                ..Request::new(subject(command, &[])?)
            },
            fields,
        )
        .await
    }

    /// Send a command about a task or a task group, for whose reply the broker may wait.
    pub(crate) async fn read(
        &self,
        command: &str,
        to: &str,
        id: &str,
        wait: Duration,
        fields: &Value,
    ) -> Result<Value, Error> {
        let read = |address: String| async move {
            self.send_command(
                Request {
                    wait,
                    ..Request::new(self.target(command, &address, &[id])?)
                },
                fields,
            )
            .await
        };
        self.at_address(to, read).await
    }

    /// Send a command that has no method of its own, for example `command("TASK.SIGNALS", &[address, id], &())`. Returns the
    /// fields of the reply.
    pub async fn command<T: Serialize + ?Sized>(
        &self,
        name: &str,
        tokens: &[&str],
        fields: &T,
    ) -> Result<Json, Error> {
        let fields = Json::new(fields)?.0;
        self.call(
            name,
            tokens,
            if fields.is_null() { json!({}) } else { fields },
        )
        .await
        .map(Json::plain)
    }

    // --- Mailboxes --------------------------------------------------------------------------------------------------

    /// Create a mailbox.
    ///
    /// Without a name, the mailbox is private: only clients that know the complete address can read it. Give
    /// [`send_address`](Mailbox::send_address) to clients that may only send. The error is `AlreadyExists` if the mailbox
    /// exists, except with `exist_ok` or `public`.
    pub fn mailbox_create(&self) -> CreateMailbox<Reply<Mailbox>> {
        let client = self.clone();
        CreateMailbox::call(
            move |options| async move { client.create_mailbox(options, true).await },
        )
    }

    /// Like `mailbox_create`, for the library's defaults, which an operator may have changed.
    pub(crate) fn mailbox_open(&self) -> CreateMailbox<Reply<Mailbox>> {
        let client = self.clone();
        CreateMailbox::call(
            move |options| async move { client.create_mailbox(options, false).await },
        )
    }

    async fn create_mailbox(
        &self,
        mut options: MailboxOptions,
        must_match: bool,
    ) -> Result<Mailbox, Error> {
        let may_exist = options.exist_ok == Some(true) || options.public == Some(true);
        self.resolve_option(&mut options.dead_letter).await?;
        let enabled = |option: Option<bool>| option.filter(|option| *option);
        let fields = json!({
            "name": options.name, "ttl": options.ttl.map_or(0.0, seconds).ceil() as u64, "desc": options.desc,
            "public": enabled(options.public), "private": enabled(options.private), "exist_ok": enabled(options.exist_ok),
            "must_match": enabled(Some(must_match && may_exist)),
            "storage": options.storage, "max_deliver": options.max_deliver, "dead_letter": options.dead_letter,
            "ack_wait": options.ack_wait.map(seconds), "retry_delay": not_empty(options.retry_delay).map(seconds_list),
            "task_keep": options.task_keep.map(seconds), "attempt_timeout": options.attempt_timeout.map(seconds),
            "key_limit": options.key_limit, "rate_limit": rate(options.rate_limit)?, "overtake_limit": options.overtake_limit,
            "retention": options.retention, "group_keep": options.group_keep.map(seconds),
            "hold_key": enabled(options.hold_key), "agent": options.agent.filter(|name| !name.is_empty()),
        });
        let reply = self.call("MAILBOX.CREATE", &[], fields).await?;
        let address = text(&reply["mail_address"]);
        if reply["is_agent_name"].as_bool() == Some(true) {
            self.use_as_address(&address);
        }
        Ok(Mailbox {
            send_address: public_address(&address).into(),
            address,
            is_new: reply["is_new"].as_bool().unwrap_or(true),
            ttl: Duration::from_secs(integer(&reply["ttl"]).unsigned_abs()),
            expires_at: time_s(&reply["expires_at"]),
        })
    }

    /// List mailboxes in order of their addresses: the public ones, or all if the server allows it.
    pub fn mailbox_list(&self) -> ListMailboxes<Reply<Page<MailboxInfo>>> {
        let client = self.clone();
        ListMailboxes::call(move |options| async move {
            let fields =
                json!({"prefix": options.prefix, "limit": options.limit, "after": options.after});
            let reply = client.call("MAILBOX.LS", &[], fields).await?;
            let items = list(&reply["mailboxes"]).iter().map(mailbox_info).collect();
            Ok(Page {
                items,
                next: optional_text(&reply["next"]),
            })
        })
    }

    /// Get the settings, sizes and consumer groups of one mailbox.
    pub async fn mailbox_info(&self, mail_address: &str) -> Result<MailboxInfo, Error> {
        self.call("MAILBOX.INFO", &[mail_address], json!({}))
            .await
            .map(|reply| mailbox_info(&reply))
    }

    /// Returns the state of a mailbox, without trying the agent key.
    pub(crate) async fn exact_mailbox_info(
        &self,
        mail_address: &str,
    ) -> Result<MailboxInfo, Error> {
        self.call_once("MAILBOX.INFO", &[mail_address], &json!({}))
            .await?
            .0
            .map(|reply| mailbox_info(&reply))
    }

    /// Change the settings that the options name, and keep the others. Returns what [`mailbox_info`](Self::mailbox_info) returns.
    pub fn mailbox_update(&self, mail_address: &str) -> UpdateMailbox<Reply<MailboxInfo>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        UpdateMailbox::call(move |settings| async move {
            client.update_mailbox(&address, settings).await
        })
    }

    pub(crate) async fn update_mailbox(
        &self,
        address: &str,
        mut settings: MailboxSettings,
    ) -> Result<MailboxInfo, Error> {
        self.resolve_option(&mut settings.dead_letter).await?;
        // In an UPDATE, 0 changes nothing, and -1 restores the default.
        let task_keep = settings.task_keep.map(|time| {
            if time.is_zero() {
                -1
            } else {
                seconds(time).ceil() as i64
            }
        });
        let fields = json!({
            "max_deliver": settings.max_deliver, "dead_letter": settings.dead_letter,
            "ack_wait": settings.ack_wait.map(seconds), "retry_delay": settings.retry_delay.map(seconds_list),
            "attempt_timeout": settings.attempt_timeout.map(seconds), "key_limit": settings.key_limit,
            "rate_limit": rate(settings.rate_limit)?, "overtake_limit": settings.overtake_limit,
            "task_keep": task_keep, "retention": settings.retention, "hold_key": settings.hold_key,
        });
        self.call("MAILBOX.UPDATE", &[address], fields)
            .await
            .map(|reply| mailbox_info(&reply))
    }

    /// Remove a mailbox and all its messages.
    pub async fn mailbox_remove(&self, mail_address: &str) -> Result<(), Error> {
        self.call("MAILBOX.REMOVE", &[mail_address], json!({}))
            .await?;
        self.core
            .own_agents
            .on_mailbox_removed(&self.known_address(mail_address));
        Ok(())
    }

    /// Remove an unused consumer group. The mailbox then stores no messages for it any more.
    pub async fn group_remove(&self, mail_address: &str, group_name: &str) -> Result<(), Error> {
        self.call(
            "GROUP.REMOVE",
            &[mail_address],
            json!({"group_name": group_name}),
        )
        .await
        .map(drop)
    }

    // --- Messages ---------------------------------------------------------------------------------------------------

    /// Store a message. Returns once it is durable. The payload is bytes, text, or a value in [`json`](crate::json).
    ///
    /// Retries within the call are safe, because every attempt has the same id. To make retries safe across calls and
    /// processes, set your own [`msg_id`](SendMessage::msg_id).
    pub fn send(
        &self,
        mail_address: &str,
        payload: impl Into<Payload>,
    ) -> SendMessage<Reply<Receipt>> {
        let (client, address, payload) = (self.clone(), mail_address.to_owned(), payload.into());
        SendMessage::call(move |options| async move {
            let (client, payload, options) = (&client, &payload, &options);
            let post = |address: String| async move {
                client
                    .post(
                        &address,
                        payload,
                        options.clone(),
                        &[],
                        MessageSeal::of(&address, options),
                    )
                    .await
            };
            let reply = client.at_address(&address, post).await?;
            let msg_id = reply["msg_id"].as_i64().unwrap_or_default();
            let (duplicate, quarantined) =
                (reply["duplicate"] == true, reply["quarantined"] == true);
            Ok(Receipt {
                msg_id,
                duplicate,
                delayed: msg_id < 0 && !quarantined,
                quarantined,
                delay_id: text(&reply["delay_id"]),
            })
        })
    }

    /// Send a message with extra headers of the protocol.
    pub(crate) async fn post(
        &self,
        mail_address: &str,
        payload: &Payload,
        mut options: SendOptions,
        extra: &[(&str, &str)],
        seal: Option<MessageSeal>,
    ) -> Result<Value, Error> {
        self.resolve_option(&mut options.session).await?;
        let mut headers = send_headers(options, Some(self.core.ids.next()))?;
        headers.extend(
            extra
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into())),
        );
        let subject = target(mail_address, &mut headers)?;
        let data = encode_message(payload, &mut headers, seal, &self.core.sealer)?; // once for all attempts
        let span = Span::send(
            &Context::current().unwrap_or_default(),
            mail_address,
            &mut headers,
        );
        let request = Request {
            headers,
            ..Request::new(subject)
        };
        let is_answer = request.headers.contains_key("mq9-if-generation"); // it cannot be a file
        let (reply, _) = self
            .exchange(&request, |_| data.to_vec(), reply_fields)
            .await;
        span.on_sent(mail_address, &reply);
        match reply {
            Err(failure) if failure.code() == "PAYLOAD_TOO_LARGE" && !is_answer => {
                Err(failure.with_note("; send it as a file, with `send_file` or `submit_file`"))
            }
            result => result,
        }
    }

    /// Get messages, the most urgent first. Waits up to `max_wait` for the first message; this time is added to the
    /// deadline.
    ///
    /// With a group, the broker leases the messages to this connection until the client acknowledges them
    /// ([`ack`](Self::ack)), returns them ([`nack`](Self::nack)), or `ack_wait` passes. If the program cancels the call,
    /// the group gets the messages again.
    pub fn fetch(&self, mail_address: &str) -> Fetch<Reply<Vec<Message>>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        Fetch::call(move |options| async move {
            let span = Span::request("receive", &address, options.group_name.as_deref());
            let fetched = client.fetch_for_program(address, options).await;
            fetched.inspect_err(|failure| span.fail(failure))
        })
    }

    /// Fetches messages for the program. If the program cancels the call, the FETCH continues, and
    /// returns its messages to the group.
    async fn fetch_for_program(
        self,
        address: String,
        options: FetchOptions,
    ) -> Result<Vec<Message>, Error> {
        let Some(group_name) = options.group_name.clone() else {
            return self.fetch_messages(&address, options).await;
        };
        let (mut result, receiver) = oneshot::channel();
        self.core.connection.runtime().clone().spawn(async move {
            let is_abandoned = async {
                result.closed().await;
                self.core.closing.wait().await;
            };
            let Some(fetched) = either(self.fetch_messages(&address, options), is_abandoned).await
            else {
                return;
            };
            if let Err(Ok(messages)) = result.send(fetched) {
                self.release(&self.known_address(&address), &group_name, &messages)
                    .await;
            }
        });
        receiver
            .await
            .unwrap_or_else(|_| Err(Error::canceled("the client is closed")))
    }

    /// Return messages that no program has seen. If this fails, the group gets them when their lease expires.
    pub(crate) async fn release(&self, mail_address: &str, group_name: &str, messages: &[Message]) {
        let Some(first) = messages.first() else {
            return;
        };
        let fence = Some(first.fence.clone()).filter(|fence| !fence.is_empty());
        let options = AckOptions {
            outcome: Some("release".into()),
            fence,
            ..Default::default()
        };
        let ids = messages.iter().map(|message| message.msg_id).collect();
        let _ = self
            .acknowledge(mail_address, group_name, ids, options)
            .await;
    }

    pub(crate) async fn fetch_messages(
        &self,
        mail_address: &str,
        options: FetchOptions,
    ) -> Result<Vec<Message>, Error> {
        self.fetch_leased(mail_address, options)
            .await
            .map(|batch| batch.messages)
    }

    pub(crate) async fn fetch_leased(
        &self,
        mail_address: &str,
        options: FetchOptions,
    ) -> Result<Batch, Error> {
        let options = &options;
        let fetch = |address: String| async move {
            let used = self.core.own_agents.complete(&address);
            match self.fetch_once(&address, options).await {
                Err(failure) if self.opens_with_key(&failure, &address, &used).await => {
                    self.fetch_once(&address, options).await
                }
                result => result,
            }
        };
        self.at_address(mail_address, fetch).await
    }

    async fn fetch_once(&self, mail_address: &str, options: &FetchOptions) -> Result<Batch, Error> {
        let wait = options.max_wait.unwrap_or(FETCH_WAIT);
        let request = Request {
            wait,
            ..Request::new(self.target("MSG.FETCH", mail_address, &[])?)
        };
        let data = |earlier| body(&fetch_fields(options, earlier));
        let reply = self.exchange(&request, data, leased_from).await.0?;
        let mut messages = reply.messages;
        self.on_fetched(
            &mut messages,
            mail_address,
            options
                .group_name
                .as_ref()
                .is_some_and(|name| !name.is_empty()),
        )
        .await;
        Ok(Batch {
            messages,
            lease: options.ack_wait.or(reply.lease).unwrap_or(LEASE),
            is_complete: reply.is_complete,
        })
    }

    /// Prepare messages for the program: open them, and complete the ids of their tasks.
    pub(crate) async fn on_fetched(
        &self,
        messages: &mut [Message],
        mail_address: &str,
        has_group: bool,
    ) {
        self.open(messages, mail_address, has_group).await;
        for message in messages
            .iter_mut()
            .filter(|message| !message.task.is_empty())
        {
            message.task = [public_address(mail_address), "/", &message.task].concat();
        }
    }

    /// Open the sealed messages, and read the context of the others.
    async fn open(&self, messages: &mut [Message], mail_address: &str, has_group: bool) {
        messages
            .iter_mut()
            .for_each(|message| message.mail_address = public_address(mail_address).into());
        for message in messages
            .iter_mut()
            .filter(|message| !message.headers.is_empty())
        {
            if self.core.sealer.open_message(
                message,
                mail_address,
                has_group,
                self.core.connection.tenant.as_deref(),
            ) {
                yield_now().await; // a large reply must not delay the renewal of leases
            }
            take_context(message);
            message.read_with(self);
        }
    }

    /// Acknowledge messages of a group, or report another outcome. Returns once this is durable.
    ///
    /// One id without options acknowledges that message and all messages before it in the same FETCH. In all other cases,
    /// the acknowledgement is for exactly these messages. The error is `DeliveryLost` if the broker delivers some of the
    /// messages again. Without `fence`, it has acknowledged the others.
    pub fn ack(
        &self,
        mail_address: &str,
        group_name: &str,
        msg_ids: impl Into<MsgIds>,
    ) -> Ack<Reply<()>> {
        let (client, address, group, msg_ids) = (
            self.clone(),
            mail_address.to_owned(),
            group_name.to_owned(),
            msg_ids.into(),
        );
        Ack::call(move |mut options| async move {
            for item in options.sends.iter_mut().flatten() {
                item.0["to"] = client.look_up(&text(&item.0["to"])).await?.into();
                // A span's new id would hide that a repeated call is the same request.
                if let Some(context) = Context::current() {
                    item.continue_trace(&context);
                }
            }
            let span = Span::request("ack", &address, Some(&group));
            let (client, group, msg_ids, options) = (&client, &group, &msg_ids, &options);
            let ack = |address: String| async move {
                if *options != AckOptions::default() || !msg_ids.is_single {
                    return client
                        .acknowledge(&address, group, msg_ids.ids.clone(), options.clone())
                        .await;
                }
                let fields =
                    json!({"group_name": group, "mail_address": address, "msg_id": msg_ids.ids[0]});
                client
                    .call_exact("MSG.ACK", &[&address], &fields)
                    .await
                    .map(drop)
            };
            let result = client.at_address(&address, ack).await;
            result.inspect_err(|failure| span.fail(failure))
        })
    }

    /// Acknowledge exactly these messages.
    pub(crate) async fn acknowledge(
        &self,
        mail_address: &str,
        group_name: &str,
        msg_ids: Vec<i64>,
        options: AckOptions,
    ) -> Result<(), Error> {
        let outcome = options
            .outcome
            .as_deref()
            .filter(|outcome| *outcome != "done");
        let reason = options.reason.as_deref().map(short_reason);
        let sends = not_empty(options.sends)
            .map(|sends| sends.into_iter().map(|item| item.0).collect::<Vec<_>>());
        if sends.is_some() && !(1..=ACK_IDS_MAX).contains(&msg_ids.len()) {
            return Err(Error::invalid_request(format_args!(
                "an ACK with sends needs 1 to {ACK_IDS_MAX} ids"
            )));
        }
        let fence = options.fence.filter(|fence| !fence.is_empty());
        let mut lost = Ok(());
        for ids in msg_ids.chunks(ACK_IDS_MAX) {
            let data = body(&json!({
                "group_name": group_name, "mail_address": mail_address, "outcome": outcome,
                "nack": outcome.filter(|outcome| *outcome != "working").map(|_| true),
                "reason": reason, "raised": options.raised,
                "delay": options.delay.map(seconds), "at": options.at.map(unix_s), "fence": fence,
                "ack_wait_ms": options.ack_wait.map(milliseconds), "sends": sends, "traceback": options.traceback,
                "msg_id": ids.last(), "msg_ids": ids, "mode": "single", // the broker's fast path needs `msg_id` too
            }));
            let mut request = Request::new(self.target("MSG.ACK", mail_address, &[])?);
            let needs_id = fence.is_some() && outcome != Some("working");
            if needs_id {
                request.headers = [(
                    "mq9-msg-id".into(),
                    self.core.ack_ids.id_of(&data, &self.core.ids),
                )]
                .into_iter()
                .collect();
            }
            let (result, _) = self
                .exchange(&request, |_| data.clone(), reply_fields)
                .await;
            if needs_id && !result.as_ref().is_err_and(Error::is_retryable) {
                self.core.ack_ids.on_answered(&data);
            }
            match result {
                // The remaining requests may contain ids that the broker can acknowledge.
                Err(Error::DeliveryLost(details)) => lost = Err(Error::DeliveryLost(details)),
                result => drop(result?),
            }
        }
        lost
    }

    /// Return messages to a group: the broker delivers them again, at once or after `delay`.
    pub fn nack(
        &self,
        mail_address: &str,
        group_name: &str,
        msg_ids: impl Into<MsgIds>,
    ) -> Nack<Reply<()>> {
        let mut ack = self.ack(mail_address, group_name, msg_ids).outcome("retry");
        Nack::call(move |options| async move {
            ack.options.reason = options.reason;
            ack.delay(options.delay.unwrap_or_default()).await
        })
    }

    /// Send one QUERY.
    pub(crate) async fn query_at(
        &self,
        address: String,
        data: &[u8],
    ) -> Result<MessagePage, Error> {
        let send = async || {
            let request = Request::new(self.target("MSG.QUERY", &address, &[])?);
            self.exchange(&request, |_| data.to_vec(), MessagePage::from_reply)
                .await
                .0
        };
        let used = self.core.own_agents.complete(&address);
        let mut page = match send().await {
            Err(failure) if self.opens_with_key(&failure, &address, &used).await => send().await,
            result => result,
        }?;
        self.open(&mut page.messages, &address, false).await;
        Ok(page)
    }

    /// Delete one message.
    pub async fn delete(&self, mail_address: &str, msg_id: i64) -> Result<(), Error> {
        self.call(
            "MSG.DELETE",
            &[mail_address, &msg_id.to_string()],
            json!({}),
        )
        .await
        .map(drop)
    }

    // --- Agents and access control ----------------------------------------------------------------------------------

    /// Register or replace an agent. The card contains `name` or `mailbox`, and any fields that describe the agent.
    pub async fn agent_register<T: Serialize + ?Sized>(&self, agent_card: &T) -> Result<(), Error> {
        let card = Json::new(agent_card)?.0;
        let card = self.with_owner(card).await?;
        self.call_model("AGENT.REGISTER", &card).await.map(drop)
    }

    /// Update the status of an agent, selected by its `name` or `mailbox`. This also renews its lifetime.
    pub async fn agent_report<T: Serialize + ?Sized>(&self, report: &T) -> Result<(), Error> {
        let report = Json::new(report)?.0;
        let report = self.with_owner(report).await?;
        self.call("AGENT.REPORT", &[], report).await.map(drop)
    }

    /// Remove an agent, selected by its mailbox or its name, from the registry.
    pub fn agent_unregister(&self) -> Unregister<Reply<()>> {
        let client = self.clone();
        Unregister::call(move |options| async move {
            let selection = json!({"mailbox": options.mailbox, "name": options.name});
            let selection = client.with_owner(selection).await?;
            client
                .call("AGENT.UNREGISTER", &[], selection)
                .await
                .map(drop)
        })
    }

    /// The body of a command about an agent. The agent key gives the token of a forgotten one.
    async fn with_owner(&self, body: Value) -> Result<Value, Error> {
        let own = &self.core.own_agents;
        let mut body = own.with_owner(body);
        if !own.has_forgotten() {
            return Ok(body);
        }
        let text = |name| body[name].as_str().unwrap_or_default();
        let address = match text("mailbox") {
            "" => Box::pin(self.look_up(text("name"))).await?,
            mailbox => mailbox.into(),
        };
        if address.is_empty() || address.contains('@') {
            return Ok(body);
        }
        if Box::pin(self.try_key(&address)).await || own.has(&address) {
            body["mailbox"] = own.complete(&address).into();
        }
        Ok(body)
    }

    /// Take an agent out of routing and discovery, until [`agent_restore`](Self::agent_restore).
    /// Messages to its address still arrive.
    pub fn agent_exclude(&self, name: &str) -> Exclude<Reply<()>> {
        let (client, name) = (self.clone(), name.to_owned());
        Exclude::call(move |options| async move {
            match options.successor {
                None => client.set_exclusion(&name, "excluded", None).await,
                successor => client.set_exclusion(&name, "replaced", successor).await,
            }
        })
    }

    /// Exclude an agent, and fix its state at `revoked`.
    pub async fn agent_revoke(&self, name: &str) -> Result<(), Error> {
        self.set_exclusion(name, "revoked", None).await
    }

    /// Undo [`agent_exclude`](Self::agent_exclude) or [`agent_revoke`](Self::agent_revoke).
    pub async fn agent_restore(&self, name: &str) -> Result<(), Error> {
        self.set_exclusion(name, "none", None).await
    }

    async fn set_exclusion(
        &self,
        name: &str,
        exclusion: &str,
        successor: Option<String>,
    ) -> Result<(), Error> {
        let request = |mailbox: Option<String>| {
            let mut fields = json!({"name": name, "exclusion": exclusion, "successor": successor});
            fields["mailbox"] = mailbox.into();
            self.call(
                "AGENT.EXCLUDE",
                &[],
                self.core.own_agents.with_owner(fields),
            )
        };
        let reply = match request(None).await {
            // Without access control, the agent key of this user may show that it owns the agent.
            Err(refusal) if refusal.code() == "FORBIDDEN" => {
                let mailbox = self.mailbox_info(name).await.map_err(|_| refusal)?;
                request(Some(mailbox.mail_address)).await?
            }
            reply => reply?,
        };
        if reply["known"] == false {
            tracing::warn!("no agent {name} is registered; only tasks that wait for it will move");
        }
        Ok(())
    }

    /// Find agents that can do what the query describes, the best match first. Without a query: all agents, newest first.
    pub fn agent_discover(&self, query: &str) -> Discover<Reply<Agents>> {
        let (client, query) = (self.clone(), optional_text(&query.into()));
        Discover::call(move |options| async move {
            let mut fields = json!({
                "limit": options.limit.unwrap_or(20), "page": options.page.unwrap_or(1), "tags": not_empty(options.tags),
                "status": options.status, "min_score": options.min_score,
                "explain": options.explain.filter(|explain| *explain),
                "clusters": options.clusters.filter(|clusters| *clusters),
                "owner": options.owner.filter(|owner| !owner.is_empty()),
                "verified": options.verified.filter(|verified| *verified),
            });
            fields[if options.keywords == Some(true) {
                "text"
            } else {
                "semantic"
            }] = query.into();
            let reply = client.call_model("AGENT.DISCOVER", &fields).await?;
            Ok(Agents {
                agents: list(&reply["agents"])
                    .iter()
                    .cloned()
                    .map(Json::plain)
                    .collect(),
                total: integer(&reply["total"]),
                partial: reply["partial"] == true,
            })
        })
    }

    /// Get the access document: the users and the grants, one in each line.
    pub async fn access_get(&self) -> Result<String, Error> {
        self.call("ACCESS.GET", &[], json!({}))
            .await
            .map(|reply| text(&reply["document"]))
    }

    /// Replace the access document. `previous` is the document that `access_get` returned before the change.
    ///
    /// The error is `Unavailable` if somebody else has changed the document meanwhile. Then read it and repeat the change.
    pub async fn access_set(&self, document: &str, previous: &str) -> Result<(), Error> {
        let request = Request {
            is_final: true,
            ..Request::new(subject("ACCESS.SET", &[])?)
        };
        self.send_command(
            request,
            &json!({"document": document, "previous": previous}),
        )
        .await
        .map(drop)
    }
}

/// The body of a FETCH. `is_lost`: the response of an earlier attempt was lost.
pub(crate) fn fetch_fields(options: &FetchOptions, earlier: Earlier) -> Value {
    let wait = options.max_wait.unwrap_or(FETCH_WAIT);
    let mut config = json!({
        "num_msgs": options.num_msgs.unwrap_or(FETCH_MESSAGES),
        "max_wait_ms": milliseconds(wait.saturating_sub(earlier.spent)),
        "stream": false,
    });
    if let Some(ack_wait) = options.ack_wait {
        config["ack_wait_ms"] = milliseconds(ack_wait).into();
    }
    if let Some(worker) = &options.worker {
        config["worker"] = worker.as_str().into();
        (config["version"], config["journal"]) = (json!(options.version), FORMAT.into());
    }
    if options.fence == Some(true) {
        config["fence"] = true.into();
    }
    // A lost response may have leased messages to this connection. Without `hold`, the reply contains them again.
    // With `fence`, the reply subject finds them, and `hold` protects the leases just renewed.
    if options.hold == Some(true) {
        config["hold"] = (options.fence == Some(true) || !earlier.is_lost).into();
    }
    let tags = not_empty(options.tags.clone());
    let tags = match options.fixed_tags {
        Some(true) => json!({ "fixed": tags.unwrap_or_default() }),
        _ => json!(tags),
    };
    json!({
        "group_name": options.group_name, "deliver": options.deliver.as_deref().unwrap_or("earliest"),
        "force_deliver": options.force_deliver.unwrap_or_default(), "from_id": options.from_id,
        "from_time": since(options.from_time), "tags": tags, "encoding": "base64", "config": config,
    })
}

/// JSON would contain `null` for a number that is not finite, and the setting would have no effect.
pub(crate) fn rate(limit: Option<f64>) -> Result<Option<f64>, Error> {
    match limit {
        Some(rate) if !rate.is_finite() => Err(Error::invalid_request(format_args!(
            "rate_limit must be a number, or 0 for no limit; it is {rate}"
        ))),
        _ => Ok(limit),
    }
}

fn mailbox_info(fields: &Value) -> MailboxInfo {
    let group = |group: &Value| GroupInfo {
        name: text(&group["name"]),
        lag: integer(&group["lag"]),
        unacked: integer(&group["unacked"]),
        used_at: time_s(&group["used_at"]),
    };
    MailboxInfo {
        mail_address: text(&fields["mail_address"]),
        ttl: Duration::from_secs(integer(&fields["ttl"]).unsigned_abs()),
        expires_at: time_s(&fields["expires_at"]),
        created_at: time_s(&fields["created_at"]),
        desc: text(&fields["desc"]),
        public: fields["public"] == true,
        storage: text(&fields["storage"]),
        max_deliver: integer(&fields["max_deliver"]),
        dead_letter: text(&fields["dead_letter"]),
        messages: integer(&fields["messages"]),
        delayed: integer(&fields["delayed"]),
        bytes: integer(&fields["bytes"]),
        last_msg_id: integer(&fields["last_msg_id"]),
        groups: list(&fields["groups"]).iter().map(group).collect(),
        removed_msg_id: integer(&fields["removed_msg_id"]),
        retention: text(&fields["retention"]),
        group_keep: Duration::from_secs(integer(&fields["group_keep"]).unsigned_abs()),
        agent: text(&fields["agent"]),
        key_limit: integer(&fields["key_limit"]),
        hold_key: fields["hold_key"] == true,
        delivery_pause: DeliveryPause::from_reply(&fields["delivery_pause"]),
        rate_limit: fields["rate_limit"].as_f64().unwrap_or_default(),
        overtake_limit: integer(&fields["overtake_limit"]),
        attempt_timeout: duration_s(&fields["attempt_timeout"]),
        ack_wait: duration_s(&fields["ack_wait"]),
        retry_delay: list(&fields["retry_delay"])
            .iter()
            .map(duration_s)
            .collect(),
        task_keep: duration_s(&fields["task_keep"]),
    }
}
