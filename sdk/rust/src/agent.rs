//! Runs an agent: its mailbox, its registration, and its reports.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use serde::Serialize;
use serde_json::{Map, Value, json};
use tracing::warn;

use crate::agent_key::{known_key, own_key};
use crate::agent_mailbox::AgentMailbox;
use crate::agent_names::clean_name;
use crate::client::Client;
use crate::commands::{MODEL_WAITS, Request};
use crate::declarations::Declarations;
use crate::errors::Error;
use crate::heartbeats::{HEARTBEAT, Unconfirmed};
use crate::logs::report;
use crate::message::{Json, public_address};
use crate::options::{AgentOptions, Headers, MailboxSettings};
use crate::own_agents::RunningInstance;
use crate::retry::{Event, either};
use crate::wire::{random_hex, subject};

const TTL_S: u64 = 86_400; // an agent that stays away for a day is removed

/// A registered agent: [`Client::agent`].
///
/// Several programs can run the same agent, and share its messages. The broker tracks these *instances*: the agent is online
/// while any of them is, and has the card of the newest one.
#[must_use = "dropping the agent unregisters it"]
pub struct Agent {
    /// The name of the agent.
    pub name: String,
    /// The address of its mailbox. Other programs can only send to it. The program that runs the agent can also read it.
    pub address: String,
    pub(crate) state: Arc<AgentState>,
}

pub(crate) struct AgentState {
    pub client: Client,
    pub lease_id: Mutex<String>, // of the lease to which the broker has attached it, or empty
    is_report_due: AtomicBool,   // the broker may lack its latest report
    is_unavailable: AtomicBool,  // its latest report says that its last worker has failed
    pub must_report: Event,      // a heartbeat sets it
    card: Map<String, Value>, // as in the first REGISTER: reported fields would invalidate its signature
    mailbox: AgentMailbox,
    declarations: Declarations,
    settings: MailboxSettings,
    address: Mutex<String>, // with its owner token
    instance: String,
    running: Mutex<Option<RunningInstance>>,
    report: Mutex<Map<String, Value>>,
    reports_sent: AtomicU64,
    warning: Once,
    registering: tokio::sync::Mutex<()>,
    closing: Event,
    ended: Event,
}

impl Agent {
    pub(crate) async fn start(
        client: Client,
        name: String,
        description: &str,
        options: AgentOptions,
    ) -> Result<Self, Error> {
        if clean_name(&name).is_empty() {
            return Err(Error::invalid_request("an agent needs a name"));
        }
        let Value::Object(mut card) = options.card.map_or(json!({}), |card| card.0) else {
            return Err(Error::invalid_request("the card is not an object"));
        };
        let key = options.key.map_or_else(own_key, Ok)?;
        let own = json!({"name": name, "heartbeat": HEARTBEAT.as_secs(), "ttl": TTL_S});
        card.extend(own.as_object().cloned().unwrap_or_default());
        if !description.is_empty() {
            card.insert("description".into(), description.into());
        }
        let instance = random_hex();
        let report: Map<String, Value> = Map::from_iter([
            ("instance".into(), instance.clone().into()),
            ("program".into(), program_name().into()),
        ]);
        card.entry("program")
            .or_insert_with(|| report["program"].clone());
        card.insert("instance".into(), instance.clone().into());
        let state = Arc::new(AgentState {
            client,
            lease_id: Mutex::default(),
            is_report_due: AtomicBool::new(false),
            is_unavailable: AtomicBool::new(false),
            must_report: Event::new(),
            card,
            mailbox: AgentMailbox::new(&name, options.mailbox, key),
            declarations: Declarations::new(options.replaces, options.temporary),
            settings: MailboxSettings {
                max_deliver: options.max_deliver,
                dead_letter: options.dead_letter,
                ack_wait: options.ack_wait,
                retry_delay: options.retry_delay,
                attempt_timeout: options.attempt_timeout,
                key_limit: options.key_limit,
                hold_key: options.hold_key,
                rate_limit: options.rate_limit,
                overtake_limit: options.overtake_limit,
                task_keep: options.task_keep,
                retention: options.retention,
            },
            address: Mutex::default(),
            instance,
            running: Mutex::default(),
            report: Mutex::new(report),
            reports_sent: AtomicU64::new(0),
            warning: Once::new(),
            registering: tokio::sync::Mutex::default(),
            closing: Event::new(),
            ended: Event::new(),
        });
        state.register().await?;
        state.client.core.heartbeats.add(&state);
        // So the agent stays online while a function blocks the runtime of the program.
        state
            .client
            .core
            .connection
            .runtime()
            .spawn(state.clone().stay_registered());
        let address = public_address(&state.address()).into();
        Ok(Self {
            name,
            address,
            state,
        })
    }

    /// Tell the registry the state of the agent: a map or a struct, for example with `status`. The fields stay until they
    /// are replaced.
    pub async fn report<T: Serialize + ?Sized>(&self, fields: &T) -> Result<(), Error> {
        let Value::Object(fields) = Json::new(fields)?.0 else {
            return Err(Error::invalid_request("the report is not an object"));
        };
        self.state.report.lock().unwrap().extend(fields);
        self.state.report().await
    }

    /// End the heartbeats, and unregister the agent if no other program runs it. The client calls this when it closes.
    pub async fn close(&self) {
        self.state.clone().close().await;
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.state.closing.set();
    }
}

impl AgentState {
    pub async fn close(self: Arc<Self>) {
        self.closing.set();
        either(self.ended.wait(), self.client.core.connection.ended()).await;
    }

    pub fn is_running(&self) -> bool {
        !self.closing.happened()
    }

    pub fn has_lease(&self, lease_id: &str) -> bool {
        *self.lease_id.lock().unwrap() == lease_id
    }

    /// Whether the broker has its latest report, and this one is still true.
    pub fn is_reported(&self) -> bool {
        !self.is_report_due.load(Ordering::SeqCst)
            && self.is_unavailable.load(Ordering::SeqCst) == self.has_lost_workers()
    }

    fn has_lost_workers(&self) -> bool {
        self.client
            .core
            .heartbeats
            .is_unserved(public_address(&self.address()))
    }

    fn name(&self) -> &str {
        self.card["name"].as_str().unwrap_or_default()
    }

    pub fn address(&self) -> String {
        self.address.lock().unwrap().clone()
    }

    /// Create the mailbox, if it does not exist, and register the agent.
    async fn register(&self) -> Result<(), Error> {
        let address = self.mailbox.open(&self.client).await?;
        // With access control, a request without the token is forbidden, and the client tries no key.
        let key = if self.client.core.connection.needs_credentials() {
            String::new()
        } else {
            known_key()
        };
        let running = self.client.core.own_agents.add(self.name(), &address, &key);
        *self.running.lock().unwrap() = Some(running);
        self.address.lock().unwrap().clone_from(&address);
        if self.settings != MailboxSettings::default() {
            self.client
                .update_mailbox(&address, self.settings.clone())
                .await?;
        }
        let mut card = self.card.clone();
        card.insert("mailbox".into(), address.into());
        let headers = self
            .declarations
            .headers(&self.client, &self.mailbox)
            .await?;
        let unconfirmed = Unconfirmed(&self.client.core.heartbeats);
        let result = self
            .attach(
                "AGENT.REGISTER",
                headers,
                card,
                self.client.timeout.saturating_mul(MODEL_WAITS),
            )
            .await;
        if !result.as_ref().is_err_and(Error::is_unavailable) {
            std::mem::forget(unconfirmed);
        }
        let reply = result?;
        self.declarations.on_registered(&reply);
        if let Some(program) = reply["other_programs"][0].as_str() {
            self.warning.call_once(|| self.warn_of(program));
        }
        Ok(())
    }

    /// Send a REGISTER or a REPORT, which also attaches the agent to the lease, unless it has stopped.
    async fn attach(
        &self,
        command: &str,
        headers: Headers,
        fields: Map<String, Value>,
        wait: Duration,
    ) -> Result<Value, Error> {
        let lease_id = self.client.core.heartbeats.lease_id();
        let mut request = Request {
            wait,
            ..Request::new(subject(command, &[])?)
        };
        request.headers.extend(headers);
        if self.is_running() {
            request.headers.insert("mq9-lease".into(), lease_id.clone());
        }
        let reply = self.client.send_command(request, &fields.into()).await?;
        *self.lease_id.lock().unwrap() = if reply["leased"] == true {
            lease_id
        } else {
            String::new()
        };
        Ok(reply)
    }

    /// Send all reported fields. Register again if the broker does not know this instance.
    async fn report(&self) -> Result<(), Error> {
        match self.send_report().await {
            Err(Error::NotFound(_)) if self.register_again().await? => self.send_report().await,
            result => result,
        }
    }

    async fn send_report(&self) -> Result<(), Error> {
        let number = self.reports_sent.fetch_add(1, Ordering::SeqCst) + 1;
        self.is_report_due.store(true, Ordering::SeqCst);
        let mut report = self.report.lock().unwrap().clone();
        report.extend([
            ("name".into(), self.name().into()),
            ("mailbox".into(), self.address().into()),
        ]);
        report.insert("instance".into(), self.instance.clone().into());
        let is_unavailable = self.has_lost_workers();
        if is_unavailable {
            report.insert("status".into(), "unavailable".into());
        }
        self.is_unavailable.store(is_unavailable, Ordering::SeqCst);
        self.attach("AGENT.REPORT", Headers::new(), report, Duration::ZERO)
            .await?;
        let may_be_overtaken = number != self.reports_sent.load(Ordering::SeqCst); // by a newer report
        self.is_report_due.store(may_be_overtaken, Ordering::SeqCst);
        Ok(())
    }

    /// Returns false if the agent is closing: no REGISTER may follow its UNREGISTER.
    async fn register_again(&self) -> Result<bool, Error> {
        let _registering = self.registering.lock().await;
        if self.closing.happened() {
            Ok(false)
        } else {
            self.register().await.map(|()| true)
        }
    }

    /// Copies of one program share an agent on purpose. Two different ones probably have the same name by accident.
    fn warn_of(&self, program: &str) {
        report(&format!(
            "the program {program} also runs the agent {:?}, and gets a part of its messages: different agents need different names",
            self.name()
        ));
    }

    /// Send a REPORT whenever a heartbeat asks for one. At the end, unregister the agent.
    async fn stay_registered(self: Arc<Self>) {
        either(self.closing.wait(), self.send_heartbeats()).await;
        match self.unregister().await {
            Ok(()) | Err(Error::NotFound(_)) => {} // a repeated request does not find the agent any more
            Err(failure) => {
                self.client.core.heartbeats.replace_lease();
                warn!(
                    "agent {} is not unregistered, and expires later: {failure}",
                    self.card["name"]
                );
            }
        }
        *self.running.lock().unwrap() = None;
        self.ended.set();
    }

    async fn send_heartbeats(&self) {
        loop {
            self.must_report.wait().await;
            let _turn = self.client.core.heartbeats.turns.acquire().await;
            if let Err(failure) = self.report().await {
                warn!(
                    "cannot send a heartbeat of agent {}: {failure}; retrying",
                    self.card["name"]
                );
            }
            self.must_report.clear();
        }
    }

    async fn unregister(&self) -> Result<(), Error> {
        let _registering = self.registering.lock().await;
        let fields =
            json!({"mailbox": self.address(), "name": self.name(), "instance": self.instance});
        self.client
            .call("AGENT.UNREGISTER", &[], fields)
            .await
            .map(drop)
    }
}

/// The file name of the program, so that others see who runs the agent.
fn program_name() -> String {
    let path = std::env::args_os().next().map(std::path::PathBuf::from);
    path.as_deref()
        .and_then(std::path::Path::file_name)
        .unwrap_or_default()
        .to_string_lossy()
        .into()
}
