//! One NATS connection: requests, their replies, and what happens to them when the connection breaks.
//!
//! All replies arrive in one wildcard inbox; a random token in the subject identifies the request. When the connection
//! breaks, every waiting request fails at once, and async-nats reconnects.
//!
//! A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there succeeds, new
//! requests wait, the broker closes the connection after its last reply, and async-nats reconnects to the suggested one.

use std::collections::HashMap;
use std::fmt::Write;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use async_nats::client::PublishErrorKind;
use async_nats::{
    ClientError, ConnectErrorKind, HeaderMap, HeaderName, HeaderValue, ReconnectToServer, ServerAddr, ServerError, StatusCode,
    Subject,
};
use percent_encoding::percent_decode_str;
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use crate::credentials::Credentials;
use crate::environment::{add_credentials, variable};
use crate::errors::Error;
use crate::options::{ConnectOptions, Headers};
use crate::retry::either;
use crate::stream::next;
use crate::wire::random_hex;

const FETCH: &str = "$mq9.AI.MSG.FETCH.";
// An address and an id follow.
const TASK_WAITS: [&str; 4] = ["$mq9.AI.TASK.GET.", "$mq9.AI.TASK.STREAM.", "$mq9.AI.TASK.SIGNALS.", "$mq9.AI.TASKGROUP.GET."];
const SUGGESTION: &str = "move"; // the token of the subject that gets the address of a better broker; it also ends the inbox
const LEAVE: &str = "$mq9.AI.CONNECTION.MOVE";
const MOVE_PAUSE: Duration = Duration::from_secs(60); // between two suggestions that the client follows
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2); // a broker closes the connection one second after LEAVE at the latest
const SUBJECT_BYTES_MAX: usize = 1024; // four times the longest address
const HEADERS_BYTES_MAX: usize = 16 * 1024;
const USUAL_PAYLOAD_MAX: usize = 1024 * 1024;
pub(crate) const DEFAULT_URL: &str = "nats://127.0.0.1:4222";

/// The random end of a reply subject. It has 32 hexadecimal digits there.
pub(crate) type Token = u128;

/// A request that waits for its reply.
struct Pending {
    subject: Subject,
    reply: oneshot::Sender<Result<async_nats::Message, Error>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Status {
    Connected,
    Disconnected,
    Closed,
}

/// What the threads of the program and that of the connection share.
struct Shared {
    inbox: String,
    servers: String,                      // without credentials
    status: watch::Sender<(Status, u64)>, // with the number of connections so far
    pending: Mutex<HashMap<Token, Pending>>,
    open: Mutex<HashMap<Token, mpsc::UnboundedSender<Option<async_nats::Message>>>>, // see `OpenRequest`
    target: Mutex<Option<ServerAddr>>,                                               // for the next attempt to reconnect
}

/// Returns the reply for the subject, the headers and the payload of a request.
pub(crate) type InMemory = Box<dyn Fn(&str, &Headers, &[u8]) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send>> + Send + Sync>;

enum Server {
    Nats(async_nats::Client),
    /// For the unit tests of programs: see testing.rs.
    InMemory(InMemory),
}

pub(crate) struct Connection {
    pub tenant: Option<String>,
    server: Server,
    runtime: Handle, // of the thread
    shared: Arc<Shared>,
    stop: Mutex<Option<oneshot::Sender<()>>>, // dropping it ends the connection
}

impl Connection {
    /// The largest message that the server accepts.
    pub fn payload_max(&self) -> usize {
        self.nats().map_or(USUAL_PAYLOAD_MAX, async_nats::Client::max_payload)
    }

    fn nats(&self) -> Option<&async_nats::Client> {
        match &self.server {
            Server::Nats(nats) => Some(nats),
            Server::InMemory(_) => None,
        }
    }

    /// A connection without a socket and a thread. It has only requests with one reply.
    pub fn in_memory(server: InMemory) -> Self {
        let shared = Shared::new(String::new(), "a simulation".into(), Status::Connected);
        Self { tenant: None, server: Server::InMemory(server), runtime: Handle::current(), shared, stop: Mutex::default() }
    }

    /// Connect, in a thread of its own.
    ///
    /// async-nats has no method that closes a connection at once: it would first write its buffer, and reconnect for
    /// that. The end of the thread's runtime closes the socket. So a program can close a client at any time, and leaves
    /// nothing behind.
    pub async fn open(servers: &str, mut options: ConnectOptions) -> Result<Self, Error> {
        let (addresses, names) = server_list(servers)?;
        add_credentials(&mut options, &addresses);
        let tenant = options.tenant.take().filter(|name| !name.is_empty());
        if let Some(name) = &tenant {
            if name.len() > 32 || !name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9')) {
                return Err(Error::invalid_request("the name of a tenant has 1 to 32 lowercase letters or digits"));
            }
            options.inbox_prefix = Some(format!("_INBOX_TENANT.{name}"));
        }
        let inbox = format!("{}.{}-{SUGGESTION}.", options.inbox_prefix.as_deref().unwrap_or("_INBOX"), random_hex());
        let shared = Shared::new(inbox, names, Status::Disconnected);
        let (stop, stopped) = oneshot::channel();
        let (opened, opening) = oneshot::channel();
        let connecting = shared.clone();
        let run = move || {
            if let Ok(runtime) = runtime::Builder::new_current_thread().enable_all().build() {
                runtime.block_on(either(connecting.run(addresses, options, opened), stopped));
                runtime.shutdown_background();
            }
            connecting.on_closed();
        };
        let cannot_start = |failure| Error::unavailable(format_args!("cannot start a thread: {failure}"));
        thread::Builder::new().name("mq9".into()).spawn(run).map_err(cannot_start)?;
        let (nats, runtime) = opening.await.unwrap_or_else(|_| Err(shared.closed()))?;
        let _ = shared.status.subscribe().wait_for(|(status, _)| *status != Status::Disconnected).await;
        Ok(Self { tenant, server: Server::Nats(nats), runtime, shared, stop: Mutex::new(Some(stop)) })
    }

    /// The runtime of the connection. Its tasks also run while the program blocks all threads of its own runtime. They end with
    /// the connection.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Run a future in that runtime. Dropping the call cancels it. `None` means that the connection has ended.
    pub async fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(future, &self.runtime);
        tasks.join_next().await?.ok()
    }

    pub fn is_connected(&self) -> bool {
        self.shared.status.borrow().0 == Status::Connected
    }

    /// Whether the server checks who its clients are.
    pub fn needs_credentials(&self) -> bool {
        self.nats().is_some_and(|nats| nats.server_info().auth_required)
    }

    /// The number of connections so far.
    pub fn generation(&self) -> u64 {
        self.shared.status.borrow().1
    }

    pub fn servers(&self) -> &str {
        &self.shared.servers
    }

    /// Wait until the connection is established.
    pub async fn connected(&self) -> Result<(), Error> {
        let mut status = self.shared.status.subscribe();
        match status.wait_for(|(status, _)| *status != Status::Disconnected).await.map(|status| status.0) {
            Ok(Status::Connected) => Ok(()),
            _ => Err(self.shared.closed()),
        }
    }

    /// Close now. Waiting requests fail. Further calls have no effect.
    pub async fn close(&self) {
        drop(self.stop.lock().unwrap().take());
        if self.nats().is_none() {
            self.shared.on_closed();
        }
        self.ended().await;
    }

    /// Wait until the connection is closed. The tasks of its runtime then end too.
    pub async fn ended(&self) {
        let _ = self.shared.status.subscribe().wait_for(|(status, _)| *status == Status::Closed).await;
    }

    /// A server closes the connection of a client that exceeds its limits.
    fn check_sizes(&self, subject: &str, headers: &Headers, payload: usize) -> Result<(), Error> {
        if subject.len() > SUBJECT_BYTES_MAX {
            let text = format!("the subject has {} bytes, and the limit is {SUBJECT_BYTES_MAX}", subject.len());
            return Err(Error::new("INVALID_ADDRESS", format!("invalid mail_address: {text}")));
        }
        let lines: usize = headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        let size = if headers.is_empty() { 0 } else { lines + "NATS/1.0\r\n\r\n".len() };
        if size > HEADERS_BYTES_MAX {
            let name = headers.iter().max_by_key(|(_, value)| value.len()).map_or("", |(name, _)| name);
            let text = format!("all headers together have {size} bytes, and the limit is {HEADERS_BYTES_MAX}");
            return Err(Error::new("INVALID_HEADER", format!("invalid header {name:?}: {text}")));
        }
        let limit = self.payload_max();
        if payload + size > limit {
            let text = format!("payload too large: {payload} bytes and {size} bytes of headers, limit {limit}");
            return Err(Error::new("PAYLOAD_TOO_LARGE", text));
        }
        Ok(())
    }

    /// Publish a request and return the payload of its reply. The reply subject ends with `token`, which is random, and the same for all
    /// attempts of a call: so the broker recognizes a repeated FETCH.
    pub async fn request(
        &self, subject: &str, headers: &Headers, payload: Vec<u8>, token: Token,
    ) -> Result<impl Deref<Target = [u8]> + use<>, Error> {
        self.check_sizes(subject, headers, payload.len())?;
        let nats = match &self.server {
            Server::Nats(nats) => nats,
            Server::InMemory(server) => {
                let reply = Box::pin(either(server(subject, headers, &payload), self.ended())).await;
                return reply.map(Into::into).ok_or_else(|| self.shared.closed());
            }
        };
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            let invalid = |_| Error::new("INVALID_HEADER", format!("invalid header {name:?}"));
            let value: HeaderValue = value.parse().map_err(|_| invalid(()))?;
            map.insert(name.parse::<HeaderName>().map_err(|_| invalid(()))?, value);
        }
        let (reply, response) = oneshot::channel();
        let subject = Subject::from(subject);
        self.shared.pending().insert(token, Pending { subject: subject.clone(), reply });
        let _forget = Forget { connection: self, token };
        if !self.is_connected() {
            // The connection broke before this request was pending, so its end has not failed the request.
            return Err(Error::unavailable(format_args!("not connected to {}", self.shared.servers)));
        }
        let inbox = self.shared.reply_subject(token);
        if let Err(failure) = nats.publish_with_reply_and_headers(subject, inbox, map, payload.into()).await {
            return Err(match failure.kind() {
                PublishErrorKind::MaxPayloadExceeded => {
                    Error::new("PAYLOAD_TOO_LARGE", format!("payload too large: {failure}"))
                }
                PublishErrorKind::InvalidSubject => Error::invalid_request(failure),
                PublishErrorKind::Send => self.shared.closed(),
            });
        }
        response.await.unwrap_or_else(|_| Err(self.shared.closed())).map(|reply| reply.payload)
    }

    /// Each FETCH waits for no more messages.
    pub fn end_fetches(&self) {
        for (token, pending) in self.shared.pending().iter().filter(|(_, pending)| pending.subject.starts_with(FETCH)) {
            self.end_wait(*token, &pending.subject);
        }
    }

    /// If this request waits at the broker, it gets its reply at once, and its place there is free.
    fn end_wait(&self, token: Token, subject: &str) {
        let of_task = || Some(TASK_WAITS.iter().find_map(|prefix| subject.strip_prefix(prefix))?.rsplit_once('.')?.0);
        if let Some(address) = subject.strip_prefix(FETCH).or_else(of_task).filter(|_| self.is_connected())
            && let Some(nats) = self.nats().cloned()
        {
            let (subject, reply) = (format!("$mq9.AI.WAIT.END.{address}"), self.shared.reply_subject(token));
            self.runtime().spawn(async move { nats.publish(subject, reply.into()).await });
        }
    }

    /// Publish an empty message that gets no reply. It can be lost with the connection.
    pub async fn notify(&self, subject: Subject) {
        if let Some(nats) = self.nats() {
            let _ = nats.publish(subject, Default::default()).await;
        }
    }

    pub fn open_request(&self, subject: String) -> OpenRequest {
        let (token, (sender, receiver)) = (rand::random(), mpsc::unbounded_channel());
        self.shared.open.lock().unwrap().insert(token, sender);
        OpenRequest { nats: self.nats().cloned(), shared: self.shared.clone(), subject, token, receiver }
    }
}

/// A request that gets any number of replies, until it is dropped.
pub(crate) struct OpenRequest {
    nats: Option<async_nats::Client>,
    shared: Arc<Shared>,
    subject: String,
    token: Token,
    receiver: mpsc::UnboundedReceiver<Option<async_nats::Message>>,
}

impl OpenRequest {
    /// Send the request, or replace it. Without a connection, async-nats sends it on the next one.
    pub async fn send(&self, payload: Vec<u8>) {
        let inbox = self.shared.reply_subject(self.token);
        if let Some(nats) = &self.nats {
            let _ = nats.publish_with_reply(self.subject.clone(), inbox, payload.into()).await;
        }
    }

    /// Wait for the next replies. `None` stands where a connection was lost.
    pub async fn replies(&mut self) -> Vec<Option<async_nats::Message>> {
        let mut replies = Vec::new();
        self.receiver.recv_many(&mut replies, usize::MAX).await;
        replies
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.shared.open.lock().unwrap().remove(&self.token);
    }
}

/// Removes a request that has its reply, or whose call was canceled.
struct Forget<'a> {
    connection: &'a Connection,
    token: Token,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        let unanswered = self.connection.shared.pending().remove(&self.token);
        if let Some(pending) = unanswered {
            self.connection.end_wait(self.token, &pending.subject);
        }
    }
}

impl Shared {
    fn new(inbox: String, servers: String, status: Status) -> Arc<Self> {
        let status = watch::Sender::new((status, 0));
        Arc::new(Self { inbox, servers, status, pending: Mutex::default(), open: Mutex::default(), target: Mutex::default() })
    }

    fn pending(&self) -> MutexGuard<'_, HashMap<Token, Pending>> {
        self.pending.lock().unwrap()
    }

    fn reply_subject(&self, token: Token) -> String {
        let mut subject = String::with_capacity(self.inbox.len() + 32);
        let _ = write!(subject, "{}{token:032x}", self.inbox);
        subject
    }

    fn closed(&self) -> Error {
        Error::canceled(format_args!("the connection to {} is closed", self.servers))
    }

    /// Connect, and deliver the replies until the client stops reconnecting.
    async fn run(
        self: &Arc<Self>, servers: Vec<ServerAddr>, options: ConnectOptions,
        opened: oneshot::Sender<Result<(async_nats::Client, Handle), Error>>,
    ) {
        let connecting = async {
            let settings = self.with_callbacks(nats_options(&servers, options.clone())?);
            let client = settings.connect(&servers[..]).await;
            let client = client.map_err(|failure| match failure.kind() {
                ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
                    Error::new("FORBIDDEN", "not allowed: the server rejected these credentials")
                }
                ConnectErrorKind::Configuration => Error::invalid_request(failure),
                _ => Error::unavailable(format_args!("cannot connect to {}: {failure}", self.servers)),
            })?;
            let subscribing = client.subscribe(format!("{}*", self.inbox)).await;
            Ok((client, subscribing.map_err(Error::unavailable)?))
        };
        match connecting.await {
            Err(failure) => drop(opened.send(Err(failure))),
            Ok((client, mut replies)) => {
                if opened.send(Ok((client.clone(), Handle::current()))).is_err() {
                    return; // the program has canceled `connect`
                }
                let mut next_move = Instant::now();
                while let Some(message) = next(&mut replies).await {
                    if message.subject.strip_prefix(&self.inbox) != Some(SUGGESTION) {
                        self.on_reply(message);
                    } else if Instant::now() >= next_move
                        && let Ok(settings) = nats_options(&servers, options.clone())
                    {
                        next_move = Instant::now() + MOVE_PAUSE;
                        let address = String::from_utf8_lossy(&message.payload).into_owned();
                        tokio::spawn(self.clone().move_to(address, client.clone(), settings));
                    }
                }
            }
        }
    }

    fn with_callbacks(self: &Arc<Self>, settings: async_nats::ConnectOptions) -> async_nats::ConnectOptions {
        let (for_events, for_reconnects) = (self.clone(), self.clone());
        settings
            .event_callback(move |event| {
                for_events.on_event(event);
                async {}
            })
            .reconnect_to_server_callback(move |_, _| {
                let target = for_reconnects.target.lock().unwrap().take();
                async move { target.map(|addr| ReconnectToServer { addr, delay: Some(Duration::ZERO) }) }
            })
    }

    /// Follow a suggestion. `None`: the connection stays.
    async fn move_to(
        self: Arc<Self>, address: String, client: async_nats::Client, settings: async_nats::ConnectOptions,
    ) -> Option<()> {
        let before = *self.status.borrow();
        let wanted: ServerAddr = address.parse().ok()?;
        let mut known = client.server_pool().await.ok()?.into_iter().map(|server| server.addr);
        // Other clients can publish to the inbox too.
        let server = known.find(|each| (each.host(), each.port()) == (wanted.host(), wanted.port()))?;
        let cluster = settings.ignore_discovered_servers().connect(server.clone()).await.ok()?.server_info().cluster;
        if cluster != client.server_info().cluster || *self.status.borrow() != (Status::Connected, before.1) {
            return None;
        }
        *self.target.lock().unwrap() = Some(server);
        self.status.send_modify(|status| status.0 = Status::Disconnected);
        client.publish(LEAVE, Default::default()).await.ok()?;
        tokio::time::sleep(LEAVE_TIMEOUT).await;
        let is_late = self.target.lock().unwrap().is_some();
        if is_late { client.force_reconnect().await.ok() } else { Some(()) }
    }

    fn on_event(&self, event: async_nats::Event) {
        use async_nats::Event::{ClientError as ClientFailed, Connected, Disconnected, ServerError as ServerFailed};
        match event {
            Connected => self.status.send_modify(|status| *status = (Status::Connected, status.1 + 1)),
            Disconnected => {
                self.status.send_modify(|status| status.0 = Status::Disconnected);
                self.fail(Error::response_lost, |_| true);
                self.open.lock().unwrap().values().for_each(|replies| drop(replies.send(None)));
            }
            ClientFailed(ClientError::MaxReconnects) => self.on_closed(),
            ServerFailed(ServerError::Other(reason)) => self.on_server_error(&reason.to_lowercase()),
            _ => {}
        }
    }

    /// Fail the requests that the server has rejected. If it rejects the inbox, no reply can arrive.
    fn on_server_error(&self, reason: &str) {
        if reason.contains("permissions violation") {
            let failure = || Error::new("FORBIDDEN", format!("not allowed: {reason}"));
            let is_inbox = reason.contains(&self.inbox.to_lowercase());
            self.fail(failure, |pending| is_inbox || reason.contains(&format!("\"{}\"", pending.subject.to_lowercase())));
        }
    }

    fn on_reply(&self, message: async_nats::Message) {
        let digits = message.subject.strip_prefix(&self.inbox).unwrap_or_default();
        let Ok(token) = Token::from_str_radix(digits, 16) else { return };
        let Some(pending) = self.pending().remove(&token) else {
            if let Some(replies) = self.open.lock().unwrap().get(&token) {
                let _ = replies.send(Some(message));
            }
            return;
        };
        let is_unanswered = message.status == Some(StatusCode::NO_RESPONDERS) && message.payload.is_empty();
        let _ = pending.reply.send(if is_unanswered {
            let reason = format!("{} has no mq9 broker that answers on {}", self.servers, pending.subject);
            Err(Error::unavailable(reason))
        } else {
            Ok(message)
        });
    }

    fn on_closed(&self) {
        self.status.send_modify(|status| status.0 = Status::Closed);
        self.fail(|| self.closed(), |_| true);
    }

    fn fail(&self, failure: impl Fn() -> Error, is_selected: impl Fn(&Pending) -> bool) {
        let failed = self.pending().extract_if(|_, pending| is_selected(pending)).collect::<Vec<_>>();
        for (_, pending) in failed {
            let _ = pending.reply.send(Err(failure()));
        }
    }
}

fn nats_options(servers: &[ServerAddr], options: ConnectOptions) -> Result<async_nats::ConnectOptions, Error> {
    let delay = options.reconnect_delay.unwrap_or(Duration::from_millis(250));
    // Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
    let delay = delay.mul_f64(0.9 + 0.2 * rand::random::<f64>());
    // async-nats sends a PING after each interval without data, and replaces the connection after the third one.
    let silence = options.silence.unwrap_or(Duration::from_secs(2));
    let mut settings = async_nats::ConnectOptions::new()
        .name(options.name.as_deref().unwrap_or("mq9-rust"))
        .connection_timeout(options.connect_timeout.unwrap_or(Duration::from_secs(5)))
        .max_reconnects(options.reconnect_attempts.map(|attempts| attempts * servers.len()))
        .reconnect_delay_callback(move |attempts| if attempts > 1 { delay } else { Duration::ZERO })
        .ping_interval(silence * 2 / 3)
        .require_tls(options.tls.unwrap_or_default());
    let from_url = servers.iter().find_map(|server| Some((decoded(server.username()?), server.password().map(decoded))));
    let (user, password) = from_url.unwrap_or_default();
    if let Some(user) = options.user.or(Some(user).filter(|user| !user.is_empty())) {
        settings = settings.user_and_password(user, options.password.or(password).unwrap_or_default());
    }
    if let Some(token) = options.token {
        settings = settings.token(token);
    }
    if let Some(path) = options.tls_ca {
        settings = settings.add_root_certificates(path.into());
    }
    if let (Some(cert), Some(key)) = (options.tls_cert, options.tls_key) {
        settings = settings.add_client_certificate(cert.into(), key.into());
    }
    if let Some(path) = options.credentials {
        settings = Credentials::read(&path)?.add_to(settings);
    }
    Ok(settings)
}

/// The URLs in a text, separated by commas, and the same without the credentials.
pub(crate) fn server_list(servers: &str) -> Result<(Vec<ServerAddr>, String), Error> {
    let servers = if servers.is_empty() { variable("MQ9_URL").unwrap_or(DEFAULT_URL.into()) } else { servers.into() };
    let (mut addresses, mut names) = (Vec::new(), Vec::new());
    for server in servers.split(',').map(str::trim).filter(|server| !server.is_empty()) {
        let (scheme, rest) = server.split_once("://").unwrap_or(("nats", server));
        let name = format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or_default());
        let address = format!("{scheme}://{rest}").parse().ok().filter(|address: &ServerAddr| !address.host().is_empty());
        addresses.push(address.ok_or_else(|| Error::invalid_request(format_args!("not a server URL: {name}")))?);
        names.push(name);
    }
    if addresses.is_empty() {
        return Err(Error::invalid_request("no server URL"));
    }
    Ok((addresses, names.join(", ")))
}

/// Decode the characters that a URL contains as `%XX`.
fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
