//! One NATS connection: requests, their replies, and what happens to them when the connection breaks.
//!
//! All replies arrive in one wildcard inbox; a random token in the subject identifies the request. When the connection
//! breaks, every waiting request fails at once, and dialer.rs opens the next link.
//!
//! A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there succeeds, new
//! requests wait, the broker closes the connection after its last reply, and the client continues on the new link.

use std::collections::HashMap;
use std::fmt::Write;
use std::future::pending;
use std::mem::take;
use std::ops::Deref;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use async_nats::{HeaderMap, HeaderName, HeaderValue, ServerAddr, StatusCode, Subject, Subscriber};
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::commands::Request;
use crate::dialer::{Dialer, Link};
use crate::environment::{add_credentials, variable};
use crate::errors::Error;
use crate::health::HealthReporter;
use crate::options::{ConnectOptions, Headers};
use crate::outbox::{Frame, Outbox};
use crate::paths::Paths;
use crate::retry::either;
use crate::stream::next;
use crate::watcher::{Congestion, watch_link};
use crate::wire::random_hex;

const FETCH: &str = "$mq9.AI.MSG.FETCH.";
// An address and an id follow.
const TASK_WAITS: [&str; 4] = [
    "$mq9.AI.TASK.GET.",
    "$mq9.AI.TASK.STREAM.",
    "$mq9.AI.TASK.SIGNALS.",
    "$mq9.AI.TASKGROUP.GET.",
];
const SUGGESTION: &str = "move"; // the token of the subject that gets the address of a better broker
const SPARE: &str = "ping"; // the token of a subject that gets no messages: see watcher.rs
const INBOX_END: &str = "-p-move"; // asks for suggestions, and promises that the client stays on its path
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
    sent: Instant,
    wait: Duration, // for how long the broker may hold it
    reply: oneshot::Sender<Result<async_nats::Message, Error>>,
}

/// An `OpenRequest` that waits for the next link.
struct Unsent {
    subject: String,
    token: Token,
    payload: Vec<u8>,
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
    outbox: Mutex<Option<Arc<Outbox>>>, // of the latest link
    unsent: Mutex<Option<Vec<Unsent>>>, // none while a link is in use
    health: Arc<HealthReporter>,
    congestion: Congestion,
}

/// Returns the reply for the subject, the headers and the payload of a request.
pub(crate) type InMemory = Box<
    dyn Fn(&str, &Headers, &[u8]) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send>> + Send + Sync,
>;

pub(crate) struct Connection {
    pub tenant: Option<String>,
    in_memory: Option<InMemory>, // for the unit tests of programs: see testing.rs
    runtime: Handle,             // of the thread
    shared: Arc<Shared>,
    stop: Mutex<Option<oneshot::Sender<()>>>, // dropping it ends the connection
}

impl Connection {
    /// The largest message that the server accepts.
    pub fn payload_max(&self) -> usize {
        self.shared
            .outbox()
            .map_or(USUAL_PAYLOAD_MAX, |outbox| outbox.nats.max_payload())
    }

    /// A connection without a socket and a thread. It has only requests with one reply.
    pub fn in_memory(server: InMemory) -> Self {
        let shared = Shared::new(String::new(), "a simulation".into(), Status::Connected);
        shared.health.on_connected(shared.servers.clone());
        Self {
            tenant: None,
            in_memory: Some(server),
            runtime: Handle::current(),
            shared,
            stop: Mutex::default(),
        }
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
            if name.len() > 32
                || !name
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'))
            {
                return Err(Error::invalid_request(
                    "the name of a tenant has 1 to 32 lowercase letters or digits",
                ));
            }
            options.inbox_prefix = Some(format!("_INBOX_TENANT.{name}"));
        }
        let inbox = format!(
            "{}.{}{INBOX_END}.",
            options.inbox_prefix.as_deref().unwrap_or("_INBOX"),
            random_hex()
        );
        if inbox.contains(char::is_whitespace) || inbox.starts_with('.') || inbox.contains("..") {
            return Err(Error::invalid_request("`inbox_prefix` is not a subject"));
        }
        let shared = Shared::new(inbox, names, Status::Disconnected);
        let cannot_start =
            |failure| Error::unavailable(format_args!("cannot start a thread: {failure}"));
        if let Some(listener) = options.on_connection.take() {
            shared
                .health
                .add_listener(listener.0)
                .map_err(cannot_start)?;
        }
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
        thread::Builder::new()
            .name("mq9".into())
            .spawn(run)
            .map_err(cannot_start)?;
        let runtime = opening.await.unwrap_or_else(|_| Err(shared.closed()))?;
        let _ = shared
            .status
            .subscribe()
            .wait_for(|(status, _)| *status != Status::Disconnected)
            .await;
        Ok(Self {
            tenant,
            in_memory: None,
            runtime,
            shared,
            stop: Mutex::new(Some(stop)),
        })
    }

    /// The runtime of the connection. Its tasks also run while the program blocks all threads of its own runtime. They end with
    /// the connection.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Run a future in that runtime. Dropping the call cancels it. `None` means that the connection has ended.
    pub async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(future, &self.runtime);
        tasks.join_next().await?.ok()
    }

    pub fn is_connected(&self) -> bool {
        self.shared.status.borrow().0 == Status::Connected
    }

    /// Whether the server checks who its clients are.
    pub fn needs_credentials(&self) -> bool {
        self.shared
            .outbox()
            .is_some_and(|outbox| outbox.nats.server_info().auth_required)
    }

    /// The number of connections so far.
    pub fn generation(&self) -> u64 {
        self.shared.status.borrow().1
    }

    pub fn servers(&self) -> &str {
        &self.shared.servers
    }

    pub fn health(&self) -> &HealthReporter {
        &self.shared.health
    }

    pub fn congestion(&self) -> &Congestion {
        &self.shared.congestion
    }

    /// Like `timeout`, but the clock stops while the link is congested. `token` names the request
    /// for which the future waits, if it is a single one.
    pub async fn within<F: Future>(
        &self,
        limit: Duration,
        token: Option<Token>,
        mut future: Pin<&mut F>,
    ) -> Option<F::Output> {
        let (mut remaining, mut congested) = (limit, self.congestion().total());
        loop {
            if let Ok(output) = timeout(remaining, &mut future).await {
                return Some(output);
            }
            remaining = self.congestion().total() - congested;
            congested += remaining;
            let sent = token.and_then(|token| Some(self.shared.pending().get(&token)?.sent));
            let is_overtaken = sent.is_some_and(|sent| self.congestion().is_overtaken(sent, limit));
            if remaining.is_zero() || is_overtaken {
                return None;
            }
        }
    }

    /// Wait until the connection is established.
    pub async fn connected(&self) -> Result<(), Error> {
        let mut status = self.shared.status.subscribe();
        match status
            .wait_for(|(status, _)| *status != Status::Disconnected)
            .await
            .map(|status| status.0)
        {
            Ok(Status::Connected) => Ok(()),
            _ => Err(self.shared.closed()),
        }
    }

    /// Close now. Waiting requests fail. Further calls have no effect.
    pub async fn close(&self) {
        drop(self.stop.lock().unwrap().take());
        if self.in_memory.is_some() {
            self.shared.on_closed();
        }
        self.ended().await;
    }

    /// Wait until the connection is closed. The tasks of its runtime then end too.
    pub async fn ended(&self) {
        let _ = self
            .shared
            .status
            .subscribe()
            .wait_for(|(status, _)| *status == Status::Closed)
            .await;
    }

    /// A server closes the connection of a client that exceeds its limits.
    fn check_sizes(&self, subject: &str, headers: &Headers, payload: usize) -> Result<(), Error> {
        if subject.len() > SUBJECT_BYTES_MAX {
            let text = format!(
                "the subject has {} bytes, and the limit is {SUBJECT_BYTES_MAX}",
                subject.len()
            );
            return Err(Error::new(
                "INVALID_ADDRESS",
                format!("invalid mail_address: {text}"),
            ));
        }
        let lines: usize = headers
            .iter()
            .map(|(name, value)| name.len() + value.len() + 4)
            .sum();
        let size = if headers.is_empty() {
            0
        } else {
            lines + "NATS/1.0\r\n\r\n".len()
        };
        if size > HEADERS_BYTES_MAX {
            let name = headers
                .iter()
                .max_by_key(|(_, value)| value.len())
                .map_or("", |(name, _)| name);
            let text = format!(
                "all headers together have {size} bytes, and the limit is {HEADERS_BYTES_MAX}"
            );
            return Err(Error::new(
                "INVALID_HEADER",
                format!("invalid header {name:?}: {text}"),
            ));
        }
        let limit = self.payload_max();
        if payload + size > limit {
            let text = format!(
                "payload too large: {payload} bytes and {size} bytes of headers, limit {limit}"
            );
            return Err(Error::new("PAYLOAD_TOO_LARGE", text));
        }
        Ok(())
    }

    /// Publish a request and return the payload of its reply. The reply subject ends with `token`, which is random, and the same for all
    /// attempts of a call: so the broker recognizes a repeated FETCH.
    pub async fn request(
        &self,
        request: &Request,
        payload: Vec<u8>,
        token: Token,
    ) -> Result<impl Deref<Target = [u8]> + use<>, Error> {
        let (subject, headers) = (request.subject.as_str(), &request.headers);
        self.check_sizes(subject, headers, payload.len())?;
        if let Some(server) = &self.in_memory {
            let reply = Box::pin(either(server(subject, headers, &payload), self.ended())).await;
            return reply.map(Into::into).ok_or_else(|| self.shared.closed());
        }
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            let invalid = |_| Error::new("INVALID_HEADER", format!("invalid header {name:?}"));
            let value: HeaderValue = value.parse().map_err(|_| invalid(()))?;
            map.insert(name.parse::<HeaderName>().map_err(|_| invalid(()))?, value);
        }
        let (reply, response) = oneshot::channel();
        let subject = Subject::from(subject);
        self.shared.pending().insert(
            token,
            Pending {
                subject: subject.clone(),
                sent: Instant::now(),
                wait: request.wait,
                reply,
            },
        );
        let _forget = Forget {
            connection: self,
            token,
        };
        let Some(outbox) = self.is_connected().then(|| self.shared.outbox()).flatten() else {
            // The connection broke before this request was pending, so its end has not failed the request.
            return Err(Error::unavailable(self.health().not_connected()));
        };
        let frame = Frame {
            token,
            subject,
            reply_subject: self.shared.reply_subject(token),
            headers: map,
            payload,
        };
        outbox.send(frame).await?;
        drop(outbox); // it would keep the socket of a replaced link open
        response
            .await
            .unwrap_or_else(|_| Err(self.shared.closed()))
            .map(|reply| reply.payload)
    }

    /// Each FETCH waits for no more messages.
    pub fn end_fetches(&self) {
        for (token, pending) in self
            .shared
            .pending()
            .iter()
            .filter(|(_, pending)| pending.subject.starts_with(FETCH))
        {
            self.end_wait(*token, &pending.subject);
        }
    }

    /// Ends the wait of a request at the broker, so that it gets its reply at once and frees its
    /// place.
    fn end_wait(&self, token: Token, subject: &str) {
        let of_task = || {
            Some(
                TASK_WAITS
                    .iter()
                    .find_map(|prefix| subject.strip_prefix(prefix))?
                    .rsplit_once('.')?
                    .0,
            )
        };
        if let Some(address) = subject
            .strip_prefix(FETCH)
            .or_else(of_task)
            .filter(|_| self.is_connected())
            && let Some(outbox) = self.shared.outbox()
        {
            let (subject, reply) = (
                format!("$mq9.AI.WAIT.END.{address}"),
                self.shared.reply_subject(token),
            );
            self.runtime()
                .spawn(async move { outbox.nats.publish(subject, reply.into()).await });
        }
    }

    /// Publish an empty message that gets no reply. It can be lost with the connection.
    pub async fn notify(&self, subject: Subject) {
        if let Some(outbox) = self.shared.outbox() {
            let _ = outbox.nats.publish(subject, Default::default()).await;
        }
    }

    pub fn open_request(&self, subject: String) -> OpenRequest {
        let (token, (sender, receiver)) = (rand::random(), mpsc::unbounded_channel());
        self.shared.open.lock().unwrap().insert(token, sender);
        OpenRequest {
            shared: self.shared.clone(),
            subject,
            token,
            receiver,
        }
    }
}

/// A request that gets any number of replies, until it is dropped.
pub(crate) struct OpenRequest {
    shared: Arc<Shared>,
    subject: String,
    token: Token,
    receiver: mpsc::UnboundedReceiver<Option<async_nats::Message>>,
}

impl OpenRequest {
    /// Send the request, or replace it. Without a link, the next one sends it.
    pub async fn send(&self, payload: Vec<u8>) {
        let request = Unsent {
            subject: self.subject.clone(),
            token: self.token,
            payload,
        };
        if let Some(unsent) = &mut *self.shared.unsent.lock().unwrap() {
            unsent.push(request);
            return;
        }
        self.shared.send(request).await;
    }

    /// Wait for the next replies. `None` stands where a connection or its inbox was lost.
    pub async fn replies(&mut self) -> Vec<Option<async_nats::Message>> {
        let mut replies = Vec::new();
        self.receiver.recv_many(&mut replies, usize::MAX).await;
        replies
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.shared.open.lock().unwrap().remove(&self.token);
        if let Some(unsent) = &mut *self.shared.unsent.lock().unwrap() {
            unsent.retain(|request| request.token != self.token);
        }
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
        Arc::new(Self {
            inbox,
            health: Arc::new(HealthReporter::new(&servers)),
            congestion: Congestion::default(),
            servers,
            status,
            pending: Mutex::default(),
            open: Mutex::default(),
            outbox: Mutex::default(),
            unsent: Mutex::default(),
        })
    }

    fn outbox(&self) -> Option<Arc<Outbox>> {
        self.outbox.lock().unwrap().clone()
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
        self: &Arc<Self>,
        servers: Vec<ServerAddr>,
        options: ConnectOptions,
        opened: oneshot::Sender<Result<Handle, Error>>,
    ) {
        let connecting = async {
            let (paths, shared) = (
                Paths::new(servers.clone(), options.announced_servers)?,
                self.clone(),
            );
            let dialer = Dialer::new(
                &servers,
                options,
                &self.inbox,
                self.health.clone(),
                Box::new(move |reason| shared.on_forbidden(&reason.to_lowercase())),
            )?;
            let link = dialer.connect(paths.addresses(), &self.servers).await?;
            Ok((
                Links {
                    shared: self.clone(),
                    dialer,
                    paths,
                    next_move: Instant::now(),
                },
                link,
            ))
        };
        match connecting.await {
            Err(failure) => drop(opened.send(Err(failure))),
            Ok((links, first)) => {
                if opened.send(Ok(Handle::current())).is_ok() {
                    links.run(first).await;
                }
            }
        }
    }

    async fn send(&self, request: Unsent) {
        if let Some(outbox) = self.outbox() {
            let _ = outbox
                .nats
                .publish_with_reply(
                    request.subject,
                    self.reply_subject(request.token),
                    request.payload.into(),
                )
                .await;
        }
    }

    /// Send what has waited for this link, and then admit new requests.
    async fn on_connected(&self, outbox: Arc<Outbox>, server: String) {
        *self.outbox.lock().unwrap() = Some(outbox);
        while let Some(requests) = self.take_unsent() {
            for request in requests {
                self.send(request).await;
            }
        }
        self.health.on_connected(server);
        self.status
            .send_modify(|status| *status = (Status::Connected, status.1 + 1));
    }

    /// The queue ends only when it is empty, so that no later request overtakes it.
    fn take_unsent(&self) -> Option<Vec<Unsent>> {
        let mut unsent = self.unsent.lock().unwrap();
        unsent.take_if(|requests| requests.is_empty());
        unsent.as_mut().map(take)
    }

    fn on_disconnected(&self) {
        self.unsent.lock().unwrap().get_or_insert_default();
        self.status
            .send_modify(|status| status.0 = Status::Disconnected);
        self.fail(Error::response_lost, |_| true);
        self.lose_open_requests();
    }

    fn lose_open_requests(&self) {
        self.open
            .lock()
            .unwrap()
            .values()
            .for_each(|replies| drop(replies.send(None)));
    }

    /// Deliver what arrives in the inbox, until the link breaks.
    async fn deliver(&self, mut inbox: Subscriber, suggestions: mpsc::Sender<String>) {
        while let Some(message) = next(&mut inbox).await {
            if message.subject.strip_prefix(&self.inbox) == Some(SUGGESTION) {
                let _ =
                    suggestions.try_send(String::from_utf8_lossy(&message.payload).into_owned());
            } else {
                self.on_reply(message);
            }
        }
    }

    /// Fail the requests that the server has rejected. If it rejects the inbox, no reply can arrive.
    fn on_forbidden(&self, reason: &str) {
        let failure = || Error::new("FORBIDDEN", format!("not allowed: {reason}"));
        let is_inbox = reason.contains(&format!("{}*", self.inbox.to_lowercase()));
        self.fail(failure, |pending| {
            is_inbox || reason.contains(&format!("\"{}\"", pending.subject.to_lowercase()))
        });
        if is_inbox {
            self.lose_open_requests();
        }
    }

    /// Watch a link, and send the requests that wait for capacity in its write queue.
    async fn until_silent(self: Arc<Self>, outbox: Arc<Outbox>, silence: Duration) {
        let is_wanted = |token| self.pending().contains_key(&token);
        let on_failure = |token, failure| {
            if let Some(pending) = self.pending().remove(&token) {
                let _ = pending.reply.send(Err(failure));
            }
        };
        let spare_subject = format!("{}{SPARE}", self.inbox);
        let watching = watch_link(&outbox.nats, &spare_subject, silence, &self.congestion);
        either(watching, outbox.send_waiting(is_wanted, on_failure)).await;
    }

    fn on_reply(&self, message: async_nats::Message) {
        let digits = message
            .subject
            .strip_prefix(&self.inbox)
            .unwrap_or_default();
        let Ok(token) = Token::from_str_radix(digits, 16) else {
            return;
        };
        let Some(pending) = self.pending().remove(&token) else {
            if let Some(replies) = self.open.lock().unwrap().get(&token) {
                let _ = replies.send(Some(message));
            }
            return;
        };
        self.congestion.on_reply(pending.sent, pending.wait);
        let is_unanswered =
            message.status == Some(StatusCode::NO_RESPONDERS) && message.payload.is_empty();
        let _ = pending.reply.send(if is_unanswered {
            let reason = format!(
                "{} has no mq9 broker that answers on {}",
                self.servers, pending.subject
            );
            Err(Error::unavailable(reason))
        } else {
            Ok(message)
        });
    }

    fn on_closed(&self) {
        self.health.on_closed();
        self.status.send_modify(|status| status.0 = Status::Closed);
        self.fail(|| self.closed(), |_| true);
    }

    fn fail(&self, failure: impl Fn() -> Error, is_selected: impl Fn(&Pending) -> bool) {
        let failed = self
            .pending()
            .extract_if(|_, pending| is_selected(pending))
            .collect::<Vec<_>>();
        for (_, pending) in failed {
            let _ = pending.reply.send(Err(failure()));
        }
    }
}

/// Why the client stops using a link.
enum End {
    Broken,
    Silent,
    /// The client has logged in at a better broker.
    Moved(Box<Link>),
}

/// Gives a connection one link after the other.
struct Links {
    shared: Arc<Shared>,
    dialer: Arc<Dialer>,
    paths: Paths,
    next_move: Instant,
}

impl Links {
    /// Returns when the client stops reconnecting.
    async fn run(mut self, first: Link) {
        let mut next_link = Some(first);
        while let Some(link) = next_link {
            self.dialer.enter(&link, &mut self.paths).await;
            match self.serve(&link).await {
                End::Moved(better) => {
                    self.shared.on_disconnected();
                    next_link = Some(*better);
                    continue;
                }
                End::Broken => self
                    .shared
                    .health
                    .on_lost(&link.cause_of_end().await, false),
                End::Silent => {
                    link.abandon();
                    let seconds = 2.0 * self.dialer.silence().as_secs_f64();
                    let cause = format!("the server has been silent for {seconds} s");
                    self.shared.health.on_lost(&cause, true);
                }
            }
            self.shared.on_disconnected();
            self.paths.on_info(&link.nats.server_info());
            self.paths.avoid(&link.endpoint.address.url);
            next_link = self.dialer.reconnect(self.paths.addresses()).await;
        }
    }

    /// Use a link until it ends.
    async fn serve(&mut self, link: &Link) -> End {
        let (shared, silence) = (self.shared.clone(), self.dialer.silence());
        let Ok(inbox) = link.nats.subscribe(format!("{}*", shared.inbox)).await else {
            return End::Broken;
        };
        let outbox = Arc::new(Outbox::new(link.nats.clone()));
        let server = link.endpoint.address.name();
        shared.on_connected(outbox.clone(), server).await;
        let (sender, suggestions) = mpsc::channel(1);
        let mut delivering = pin!(shared.deliver(inbox, sender));
        // In a task of its own, the watcher is not polled for each reply.
        let mut watching = JoinSet::from_iter([shared.clone().until_silent(outbox, silence)]);
        let until_moved = either(self.better_link(link, suggestions), &mut delivering);
        let better = match either(until_moved, watching.join_next()).await {
            Some(Some(better)) => better,
            Some(None) => return End::Broken,
            None => return End::Silent,
        };
        drop(watching);
        shared
            .status
            .send_modify(|status| status.0 = Status::Disconnected);
        let leaving = async {
            let _ = link.nats.publish(LEAVE, Default::default()).await;
            delivering.await;
        };
        let _ = timeout(LEAVE_TIMEOUT, leaving).await;
        End::Moved(Box::new(better))
    }

    /// Wait for a suggested broker at which a login succeeds.
    async fn better_link(
        &mut self,
        current: &Link,
        mut suggestions: mpsc::Receiver<String>,
    ) -> Link {
        while let Some(text) = suggestions.recv().await {
            let info = current.nats.server_info();
            self.paths.on_info(&info);
            let Some(address) = self
                .paths
                .suggested(&text)
                .filter(|_| Instant::now() >= self.next_move)
            else {
                continue;
            };
            self.next_move = Instant::now() + MOVE_PAUSE;
            if let Ok(link) = self.dialer.try_each(vec![address], &text).await
                && link.nats.server_info().cluster == info.cluster
            {
                return link;
            }
        }
        pending().await
    }
}

/// The URLs in a text, separated by commas, and the same without the credentials.
pub(crate) fn server_list(servers: &str) -> Result<(Vec<ServerAddr>, String), Error> {
    let servers = if servers.is_empty() {
        variable("MQ9_URL").unwrap_or(DEFAULT_URL.into())
    } else {
        servers.into()
    };
    let (mut addresses, mut names) = (Vec::new(), Vec::new());
    for server in servers
        .split(',')
        .map(str::trim)
        .filter(|server| !server.is_empty())
    {
        let (scheme, rest) = server.split_once("://").unwrap_or(("nats", server));
        let name = format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or_default());
        let address = format!("{scheme}://{rest}")
            .parse()
            .ok()
            .filter(|address: &ServerAddr| !address.host().is_empty());
        addresses.push(
            address
                .ok_or_else(|| Error::invalid_request(format_args!("not a server URL: {name}")))?,
        );
        names.push(name);
    }
    if addresses.is_empty() {
        return Err(Error::invalid_request("no server URL"));
    }
    Ok((addresses, names.join(", ")))
}
