//! Opens links to the addresses of paths.rs. Their dials overlap, so that a dead address delays no other one.
//!
//! async-nats would reconnect to any announced address, with credentials. So each of its clients serves only one link.

use std::collections::HashMap;
use std::future::ready;
use std::io::{self, ErrorKind};
use std::iter::successors;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::{
    Auth, AuthError, ConnectError, ConnectErrorKind, ReconnectToServer, ServerAddr, ServerError,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::credentials::Credentials;
use crate::errors::{Error, Failure};
use crate::health::HealthReporter;
use crate::options::ConnectOptions;
use crate::paths::{Address, Paths};
use crate::probe::{CLOSED_EARLY, Endpoint};
use crate::release_check::check_release;
use crate::retry::{Event, either};
use crate::tls;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const RECONNECT_DELAY: Duration = Duration::from_millis(250);
pub(crate) const RECONNECT_ATTEMPTS: usize = usize::MAX; // no limit
pub(crate) const SILENCE: Duration = Duration::from_secs(2);
/// watcher.rs finds a dead link. The PINGs of async-nats would also end one that receives a large
/// frame slowly, so they only serve to free a socket that is abandoned with a full write queue.
const LIBRARY_PING_INTERVAL: Duration = Duration::from_secs(300);
const LAST_WORDS_WAIT: Duration = Duration::from_millis(100); // for async-nats to report an `-ERR`
const HEAD_START: Duration = Duration::from_millis(250); // of each address before the next one, as in RFC 8305
const GREETING_SHARE: f64 = 0.4; // of `connect_timeout`, so that a load balancer can soon select another broker
const FIRST_ROUNDS: u32 = 3; // so many shares begin within `connect_timeout`
const NOWHERE: &str = "nats://127.0.0.1:0"; // nothing can listen on port 0
const SILENT: &str = "the address is unreachable, or the server sent no greeting";
const STRANGER: &str = "the announced address belongs to another cluster";

/// One socket with a login. When it breaks, the subscriptions of its client end.
pub(crate) struct Link {
    pub nats: async_nats::Client,
    pub endpoint: Endpoint,
    /// The latest `-ERR` that can end a link. The channel closes after the last event of the link.
    server_error: watch::Receiver<Option<String>>,
}

impl Link {
    /// Why the link has broken.
    pub async fn cause_of_end(&self) -> String {
        let mut server_error = self.server_error.clone();
        let _ = timeout(LAST_WORDS_WAIT, server_error.wait_for(|_| false)).await;
        match &*server_error.borrow() {
            Some(text) => format!("the server has closed the connection: {text}"),
            None => "the server or the network has closed the connection".into(),
        }
    }

    /// Close the socket of a link that has not broken. Its only reconnect then fails.
    pub fn abandon(&self) {
        let nats = self.nats.clone();
        tokio::spawn(async move { nats.force_reconnect().await });
    }
}

/// How far a login has come.
#[derive(Clone, Default)]
enum Stage {
    #[default]
    AwaitsGreeting,
    ReadsCredentials,
    LacksCredentials(Error),
    AwaitsAnswer,
}

/// Gets the text of an `-ERR` for a missing permission.
type OnForbidden = Box<dyn Fn(&str) + Send + Sync>;

pub(crate) struct Dialer {
    options: Arc<ConnectOptions>,
    credentials: Arc<Credentials>,
    inbox: String, // of the connection; it ends with a dot
    health: Arc<HealthReporter>,
    has_connected: Event,
    needs_tls: bool,
    tls_first: Mutex<HashMap<SocketAddr, bool>>, // what probes of configured addresses have found
    has_greeting: Event,                         // on any socket for a login
    on_forbidden: OnForbidden,
}

impl Dialer {
    pub fn new(
        servers: &[ServerAddr],
        options: ConnectOptions,
        inbox: &str,
        health: Arc<HealthReporter>,
        on_forbidden: OnForbidden,
    ) -> Result<Arc<Self>, Error> {
        let has_tls_url = servers
            .iter()
            .any(|url| matches!(url.scheme(), "tls" | "wss"));
        let has_tls_files = options.tls_ca.is_some() || options.tls_cert.is_some();
        let needs_tls =
            has_tls_url || has_tls_files || [options.tls, options.tls_first].contains(&Some(true));
        let credentials = Credentials::new(servers, &options)?;
        Ok(Arc::new(Self {
            options: Arc::new(options),
            credentials,
            inbox: inbox.into(),
            health,
            has_connected: Event::new(),
            needs_tls,
            tls_first: Mutex::default(),
            has_greeting: Event::new(),
            on_forbidden,
        }))
    }

    fn connect_timeout(&self) -> Duration {
        self.options.connect_timeout.unwrap_or(CONNECT_TIMEOUT)
    }

    pub fn silence(&self) -> Duration {
        self.options.silence.unwrap_or(SILENCE)
    }

    fn greeting_timeout(&self) -> Duration {
        self.connect_timeout().mul_f64(GREETING_SHARE)
    }

    /// The first link. While no server greets, further dials start beside the first one: a load balancer may have selected a
    /// hung broker, or the server is only slow.
    pub async fn connect(
        self: &Arc<Self>,
        addresses: Vec<Address>,
        names: &str,
    ) -> Result<Link, Error> {
        let mut rounds = JoinSet::new();
        for round in 0..FIRST_ROUNDS {
            let (dialer, addresses, names) = (self.clone(), addresses.clone(), names.to_owned());
            rounds.spawn(async move {
                if round == 0 {
                    return Some(dialer.try_each(addresses, &names).await);
                }
                either(
                    sleep(dialer.greeting_timeout() * round),
                    dialer.has_greeting.wait(),
                )
                .await?;
                Some(dialer.try_each(addresses, &names).await)
                    .filter(|result| !result.as_ref().is_err_and(Error::is_unavailable))
            });
        }
        loop {
            if let Some(result) = rounds
                .join_next()
                .await
                .expect("round 0 has a result")
                .map_err(Error::unavailable)?
            {
                self.has_connected.set();
                return result;
            }
        }
    }

    /// Try each address once. `names` stands for them in the error.
    pub async fn try_each(
        self: &Arc<Self>,
        addresses: Vec<Address>,
        names: &str,
    ) -> Result<Link, Error> {
        let (mut loops, mut reasons) = (
            self.start_loops(addresses, 1, self.connect_timeout()),
            Vec::new(),
        );
        while let Some(result) = loops.join_next().await {
            let failure = match result.map_err(Error::unavailable)? {
                Ok(link) => return Ok(link),
                Err(failure) => failure,
            };
            if let Some(error) = final_error(&failure) {
                return Err(error);
            }
            reasons.push(failure.to_string());
        }
        reasons.dedup();
        Err(Error::unavailable(format_args!(
            "cannot connect to {names}: {}",
            reasons.join("; ")
        )))
    }

    /// `None` after the last attempt. No error ends the attempts earlier.
    pub async fn reconnect(self: &Arc<Self>, addresses: Vec<Address>) -> Option<Link> {
        let attempts = self
            .options
            .reconnect_attempts
            .filter(|count| *count > 0)
            .unwrap_or(RECONNECT_ATTEMPTS);
        let mut loops = self.start_loops(addresses, attempts, self.greeting_timeout());
        loop {
            if let Ok(Ok(link)) = loops.join_next().await? {
                return Some(link);
            }
        }
    }

    /// The client uses this link now. If it has a configured address, find out whether this is direct.
    pub async fn enter(&self, link: &Link, paths: &mut Paths) {
        let (info, endpoint) = (link.nats.server_info(), link.endpoint.clone());
        if endpoint.address.announced_by.is_some() {
            return paths.on_info(&info);
        }
        paths.on_entered(
            endpoint.address.url.clone(),
            endpoint.remote,
            endpoint.needs_tls || info.tls_required,
            &info,
        );
        let Some(entrance) = paths
            .undecided()
            .filter(|_| info.port == endpoint.remote.port())
        else {
            return;
        };
        let options = self.options.clone();
        let probing = tokio::spawn(timeout(self.connect_timeout(), async move {
            if endpoint
                .probe(&options)
                .await
                .is_ok_and(|greeting| greeting.is_unrelayed)
            {
                entrance.may_follow.set();
            }
        }));
        let _ = timeout(HEAD_START, probing).await; // a slower probe continues in the background
    }

    /// One loop for each address.
    fn start_loops(
        self: &Arc<Self>,
        addresses: Vec<Address>,
        attempts: usize,
        greeting_timeout: Duration,
    ) -> JoinSet<Result<Link, Failure>> {
        staggered(addresses, |address, has_failed| {
            let dialer = self.clone();
            async move {
                dialer
                    .dial_repeatedly(&address, attempts, greeting_timeout, &has_failed)
                    .await
            }
        })
    }

    async fn dial_repeatedly(
        self: &Arc<Self>,
        address: &Address,
        attempts: usize,
        greeting_timeout: Duration,
        has_failed: &Event,
    ) -> Result<Link, Failure> {
        let pause = self.options.reconnect_delay.unwrap_or(RECONNECT_DELAY);
        let mut last_failure = Failure::from("no attempt is allowed");
        for attempt in 0..attempts {
            if attempt > 0 {
                has_failed.set();
                // Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
                sleep(pause.mul_f64(0.9 + 0.2 * rand::random::<f64>())).await;
            }
            if address.is_allowed() {
                match self.dial(address, greeting_timeout).await {
                    Ok(link) => return Ok(link),
                    Err(failure) => last_failure = failure,
                }
                debug!("cannot connect to {}: {last_failure}", address.name());
                // The configured addresses are always dialed too, and the program knows only those.
                if address.announced_by.is_none() {
                    let cause = last_failure.downcast_ref().map(Error::text);
                    let cause = cause.map_or_else(|| last_failure.to_string(), String::from);
                    self.health.on_dial_failed(address.name(), cause);
                }
            }
        }
        Err(last_failure)
    }

    /// Resolve the name, and try each of its IP addresses.
    async fn dial(
        self: &Arc<Self>,
        address: &Address,
        greeting_timeout: Duration,
    ) -> Result<Link, Failure> {
        let needs_tls = self.needs_tls
            || address
                .announced_by
                .as_ref()
                .is_some_and(|entrance| entrance.has_tls);
        tls::check_files(&self.options).await?;
        let lookup = timeout(self.connect_timeout(), address.url.socket_addrs()).await;
        let mut dials = staggered(
            lookup
                .map_err(|_| "the name lookup has timed out")?
                .map_err(|failure| format!("the name was not found: {failure}"))?,
            |remote, _| {
                let (dialer, endpoint) = (
                    self.clone(),
                    Endpoint {
                        address: address.clone(),
                        remote,
                        needs_tls,
                    },
                );
                async move { dialer.dial_or_redial(endpoint, greeting_timeout).await }
            },
        );
        let mut reasons = Vec::new();
        while let Some(result) = dials.join_next().await {
            match result? {
                Err(failure) if final_error(&failure).is_none() => {
                    reasons.push(failure.to_string())
                }
                result => return result,
            }
        }
        reasons.dedup();
        Err(reasons.join("; ").into())
    }

    /// Dial again at once for the token of a slow function, or if the first connection closes
    /// before its greeting: a load balancer does that while it marks a broker down.
    async fn dial_or_redial(
        self: &Arc<Self>,
        endpoint: Endpoint,
        greeting_timeout: Duration,
    ) -> Result<Link, Failure> {
        let failure = match self.dial_endpoint(endpoint.clone(), greeting_timeout).await {
            Ok(link) => return Ok(link),
            Err(failure) => failure,
        };
        let is_closed_early = !self.has_connected.happened() && failure.to_string() == CLOSED_EARLY;
        if !is_closed_early && !self.credentials.has_kept_token() {
            return Err(failure);
        }
        self.dial_endpoint(endpoint, greeting_timeout).await
    }

    async fn dial_endpoint(
        self: &Arc<Self>,
        endpoint: Endpoint,
        greeting_timeout: Duration,
    ) -> Result<Link, Failure> {
        let remote = endpoint.remote;
        let is_configured = endpoint.address.announced_by.is_none();
        if is_configured && (!endpoint.needs_tls || endpoint.address.url.is_websocket()) {
            return self.log_in(endpoint, false, greeting_timeout).await;
        }
        // With a probe before each login, a round-robin balancer could send all logins to its broken broker.
        let known = self
            .tls_first
            .lock()
            .unwrap()
            .get(&remote)
            .copied()
            .filter(|_| is_configured);
        if let Some(is_tls_first) = known {
            let result = self.log_in(endpoint, is_tls_first, greeting_timeout).await;
            return result.inspect_err(|_| _ = self.tls_first.lock().unwrap().remove(&remote));
        }
        let greeting = timeout(greeting_timeout, endpoint.probe(&self.options))
            .await
            .map_err(|_| SILENT)?
            .map_err(before_greeting)?;
        let has_tls =
            greeting.is_tls_first || greeting.info.tls_required || greeting.info.tls_available;
        if endpoint.needs_tls && !has_tls {
            return Err("the server has no TLS".into());
        }
        if !endpoint.address.accepts(&greeting.info) {
            return Err(STRANGER.into());
        }
        if is_configured {
            self.tls_first
                .lock()
                .unwrap()
                .insert(remote, greeting.is_tls_first);
        }
        self.log_in(endpoint, greeting.is_tls_first, greeting_timeout)
            .await
    }

    async fn log_in(
        self: &Arc<Self>,
        endpoint: Endpoint,
        is_tls_first: bool,
        greeting_timeout: Duration,
    ) -> Result<Link, Failure> {
        let (report_stage, stage) = watch::channel(Stage::default());
        let (report_error, server_error) = watch::channel(None);
        let settings = self
            .settings(report_stage, report_error)
            .tls_server_name(endpoint.address.tls_name());
        let settings = match (endpoint.needs_tls, is_tls_first) {
            (_, true) => settings.tls_first(),
            (true, false) => settings.require_tls(true),
            (false, false) => settings.tls_optional(),
        };
        let url = &endpoint.address.url;
        let url = if url.is_websocket() {
            url.clone()
        } else {
            format!("nats://{}", endpoint.remote).parse()?
        };
        let deadline = async {
            sleep(greeting_timeout).await;
            if !matches!(*stage.borrow(), Stage::AwaitsGreeting) {
                sleep(self.connect_timeout().saturating_sub(greeting_timeout)).await;
            }
        };
        let result = either(settings.connect(url), deadline).await;
        let stage = stage.borrow().clone();
        let nats = match (result, stage) {
            (Some(Ok(nats)), _) => nats,
            (_, Stage::LacksCredentials(failure)) => return Err(failure.into()),
            (Some(Err(failure)), Stage::AwaitsGreeting) => {
                return Err(before_greeting(failure.into()));
            }
            (Some(Err(failure)), _) => return Err(failure.into()),
            (None, Stage::ReadsCredentials) => return Err(self.credentials.too_slow().into()),
            (None, Stage::AwaitsAnswer) => {
                return Err("the server has not answered the login".into());
            }
            (None, _) if endpoint.needs_tls => return Err(SILENT.into()),
            (None, _) => {
                let hint = "if it expects TLS first, use tls://; \
                    if this is its monitoring port, use its NATS port (4222 by default)";
                return Err(format!("{SILENT}: {hint}").into());
            }
        };
        // async-nats makes at least one attempt to reconnect. This one fails at once, and then it closes the broken socket.
        nats.set_server_pool(NOWHERE).await?;
        if !endpoint.address.accepts(&nats.server_info()) {
            return Err(STRANGER.into());
        }
        let link = Link {
            nats,
            endpoint,
            server_error,
        };
        let checking = check_release(&link, &self.inbox);
        timeout(self.connect_timeout(), checking)
            .await
            .map_err(|_| "the broker has not answered a request")??;
        Ok(link)
    }

    /// The fields of CONNECT. async-nats calls this when the server has greeted.
    async fn on_greeting(
        self: Arc<Self>,
        nonce: Vec<u8>,
        stage: watch::Sender<Stage>,
    ) -> Result<Auth, AuthError> {
        if !matches!(
            stage.send_replace(Stage::ReadsCredentials),
            Stage::AwaitsGreeting
        ) {
            return Err(AuthError::new("the link has ended"));
        }
        self.has_greeting.set();
        match self.credentials.clone().login(nonce).await {
            Ok(login) => {
                stage.send_replace(Stage::AwaitsAnswer);
                Ok(login)
            }
            Err(failure) => {
                stage.send_replace(Stage::LacksCredentials(failure.clone()));
                Err(AuthError::new(failure))
            }
        }
    }

    /// Returns the options for a client of async-nats that logs in once.
    fn settings(
        self: &Arc<Self>,
        stage: watch::Sender<Stage>,
        server_error: watch::Sender<Option<String>>,
    ) -> async_nats::ConnectOptions {
        let (options, for_login, for_events) = (&self.options, self.clone(), self.clone());
        let login = move |nonce| for_login.clone().on_greeting(nonce, stage.clone());
        let mut settings = async_nats::ConnectOptions::with_auth_callback(login)
            .name(options.name.as_deref().unwrap_or("mq9-rust"))
            .connection_timeout(self.connect_timeout().saturating_mul(2)) // the deadline of `log_in` has a better error
            .ping_interval(LIBRARY_PING_INTERVAL)
            .ignore_discovered_servers()
            .max_reconnects(1)
            // Without this callback, async-nats logs an error after its last attempt.
            .reconnect_to_server_callback(|mut pool, _| {
                ready(pool.pop().map(|server| ReconnectToServer {
                    addr: server.addr,
                    delay: Some(Duration::ZERO),
                }))
            })
            .event_callback(move |event| {
                let reason = match event {
                    async_nats::Event::ServerError(ServerError::Other(reason)) => reason,
                    async_nats::Event::ServerError(other) => other.to_string(),
                    _ => return ready(()),
                };
                // A missing permission concerns one request. Other errors end the link.
                if reason.to_lowercase().contains("permissions violation") {
                    (for_events.on_forbidden)(&reason);
                } else {
                    server_error.send_replace(Some(reason));
                }
                ready(())
            });
        if let Some(path) = &options.tls_ca {
            settings = settings.add_root_certificates(path.into());
        }
        if let (Some(cert), Some(key)) = (&options.tls_cert, &options.tls_key) {
            settings = settings.add_client_certificate(cert.into(), key.into());
        }
        settings
    }
}

/// Start each dial when the previous one has failed, has set its event, or has had its head start.
fn staggered<T, F: Future<Output = Result<Link, Failure>> + Send + 'static>(
    targets: impl IntoIterator<Item = T>,
    dial: impl Fn(T, Arc<Event>) -> F,
) -> JoinSet<Result<Link, Failure>> {
    let (mut dials, mut start) = (JoinSet::new(), Arc::new(Event::new()));
    start.set();
    for target in targets {
        let (own_start, next_start) = (start, Arc::new(Event::new()));
        start = next_start.clone();
        let mut dialing = Box::pin(dial(target, next_start.clone()));
        dials.spawn(async move {
            own_start.wait().await;
            if let Ok(result) = timeout(HEAD_START, &mut dialing).await {
                return result.inspect_err(|_| next_start.set());
            }
            next_start.set();
            dialing.await
        });
    }
    dials
}

/// `CLOSED_EARLY` for each way in which TCP, TLS and WebSocket report a closed connection.
fn before_greeting(failure: Failure) -> Failure {
    let is_close = |cause: &(dyn std::error::Error + 'static)| {
        match cause.downcast_ref().map(io::Error::kind) {
            Some(ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe) => true,
            Some(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted) => true,
            _ => cause.to_string() == "expected INFO, got nothing", // async-nats has only this text
        }
    };
    let first: &(dyn std::error::Error + 'static) = &*failure;
    if successors(Some(first), |cause| cause.source()).any(is_close) {
        return CLOSED_EARLY.into();
    }
    failure
}

/// The error for wrong credentials or options, or for a broker that is too old. Another address
/// would fail too.
fn final_error(failure: &Failure) -> Option<Error> {
    if let Some(error) = failure.downcast_ref::<Error>() {
        return Some(error.clone());
    }
    match failure.downcast_ref::<ConnectError>()?.kind() {
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
            Some(Error::new(
                "FORBIDDEN",
                "not allowed: the server rejected these credentials",
            ))
        }
        ConnectErrorKind::Configuration => Some(Error::invalid_request(failure)),
        _ => None,
    }
}
