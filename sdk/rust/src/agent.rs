//! Runs an agent: its mailbox, its registration, and its heartbeats.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Map, Value, json};
use tracing::warn;

use crate::agent_key::own_key;
use crate::agent_mailbox::AgentMailbox;
use crate::agent_names::clean_name;
use crate::client::Client;
use crate::errors::Error;
use crate::logs::report;
use crate::message::{Json, public_address};
use crate::options::{AgentOptions, MailboxSettings};
use crate::retry::{Event, either};
use crate::wire::{list, random_hex};

const HEARTBEAT: Duration = Duration::from_secs(10); // after three missing heartbeats, DISCOVER does not return the agent
const TTL_S: u64 = 86_400; // an agent that stays away for a day is removed
const CHECK: Duration = Duration::from_secs(1); // the agent registers again this long after a reconnect
const OTHERS_CHECK: Duration = Duration::from_secs(60);
const OTHERS_KEPT: Duration = Duration::from_secs(180);

/// A registered agent: [`Client::agent`].
///
/// Several programs can run the same agent, and share its messages. Each of them has an *instance* id in its reports. So each
/// program can see that there are others, and that the agent must stay registered when this program ends.
#[must_use = "dropping the agent unregisters it"]
pub struct Agent {
    /// Its name.
    pub name: String,
    /// The address of its mailbox. Other programs can only send to it. The program that runs the agent can also read it.
    pub address: String,
    pub(crate) state: Arc<AgentState>,
}

pub(crate) struct AgentState {
    pub client: Client,
    card: Map<String, Value>, // with the name
    mailbox: AgentMailbox,
    settings: MailboxSettings,
    address: Mutex<String>, // with its owner token
    instance: String,
    report: Mutex<Map<String, Value>>,
    others: Mutex<Others>,
    closing: Event,
    ended: Event,
}

/// The other programs that run the same agent.
struct Others {
    until: Option<Instant>, // those that were seen probably still run
    checked: Instant,
    has_warned: bool,
}

impl Agent {
    pub(crate) async fn start(client: Client, name: String, description: &str, options: AgentOptions) -> Result<Self, Error> {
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
        let report = Map::from_iter([("instance".into(), instance.clone().into()), ("program".into(), program_name().into())]);
        let state = Arc::new(AgentState {
            client,
            card,
            mailbox: AgentMailbox::new(&name, options.mailbox, key),
            settings: MailboxSettings {
                max_deliver: options.max_deliver,
                dead_letter: options.dead_letter,
                ack_wait: options.ack_wait,
                retry_delay: options.retry_delay,
                attempt_timeout: options.attempt_timeout,
                key_limit: options.key_limit,
                rate_limit: options.rate_limit,
                overtake_limit: options.overtake_limit,
                task_keep: options.task_keep,
                retention: options.retention,
            },
            address: Mutex::default(),
            instance,
            report: Mutex::new(report),
            others: Mutex::new(Others { until: None, checked: Instant::now(), has_warned: false }),
            closing: Event::new(),
            ended: Event::new(),
        });
        state.look_for_others().await?;
        state.register().await?;
        // So the agent stays online while a function blocks the runtime of the program.
        state.client.core.connection.runtime().spawn(state.clone().stay_registered());
        let address = public_address(&state.address()).into();
        Ok(Self { name, address, state })
    }

    /// Tell the registry the state of the agent: a map or a struct, for example with `status`. The fields stay until they
    /// are replaced.
    pub async fn report<T: Serialize + ?Sized>(&self, fields: &T) -> Result<(), Error> {
        let Value::Object(fields) = Json::new(fields)?.0 else {
            return Err(Error::invalid_request("the report is not an object"));
        };
        self.state.report.lock().unwrap().extend(fields);
        self.state.send_report().await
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

    fn name(&self) -> &str {
        self.card["name"].as_str().unwrap_or_default()
    }

    fn address(&self) -> String {
        self.address.lock().unwrap().clone()
    }

    /// Create the mailbox, if it does not exist, and register the agent.
    async fn register(&self) -> Result<(), Error> {
        let address = self.mailbox.open(&self.client).await?;
        self.client.core.own_agents.add(self.name(), &address);
        self.address.lock().unwrap().clone_from(&address);
        if self.settings != MailboxSettings::default() {
            self.client.update_mailbox(&address, self.settings.clone()).await?;
        }
        let mut card = self.report.lock().unwrap().clone();
        card.extend(self.card.clone());
        card.insert("mailbox".into(), address.into());
        self.client.agent_register(&card).await
    }

    async fn send_report(&self) -> Result<(), Error> {
        let mut report = self.report.lock().unwrap().clone();
        report.extend([("name".into(), self.name().into()), ("mailbox".into(), self.address().into())]);
        self.client.agent_report(&report).await
    }

    /// See whether the latest report of this agent came from another program.
    async fn look_for_others(&self) -> Result<(), Error> {
        let any_text = if self.name().ends_with('*') { "*" } else { "" }; // a star at the end stands for any text
        let fields = json!({"name": format!("{}{any_text}", self.name())});
        let reply = self.client.call("AGENT.DISCOVER", &[], fields).await?;
        let mut others = self.others.lock().unwrap();
        others.checked = Instant::now();
        for agent in list(&reply["agents"]) {
            let latest = |name: &str| [&agent["report"][name], &agent[name]].into_iter().find(|value| !value.is_null());
            if agent["name"] == self.name().trim() && latest("instance").is_none_or(|instance| *instance != self.instance) {
                others.until = Some(Instant::now() + OTHERS_KEPT);
                others.has_warned = others.has_warned || self.warn_of(latest("program").and_then(Value::as_str));
            }
        }
        Ok(())
    }

    /// Copies of one program share an agent on purpose. Two different ones probably have the same name by accident.
    fn warn_of(&self, program: Option<&str>) -> bool {
        let own = self.report.lock().unwrap()["program"].clone();
        let Some(program) = program.filter(|program| !program.is_empty() && own != "" && own != *program) else {
            return false;
        };
        report(&format!(
            "the program {program} also runs the agent {:?}, and gets a part of its messages: different agents need different names",
            self.name()
        ));
        true
    }

    /// Send heartbeats, also at once after a reconnect. Register again if the broker does not know the agent. At the end,
    /// unregister it.
    async fn stay_registered(self: Arc<Self>) {
        either(self.send_heartbeats(), self.closing.wait()).await;
        match self.unregister().await {
            Ok(()) | Err(Error::NotFound(_)) => {} // a repeated request does not find the agent any more
            Err(failure) => warn!("agent {} is not unregistered, and expires later: {failure}", self.card["name"]),
        }
        self.ended.set();
    }

    async fn send_heartbeats(&self) {
        let connection = &self.client.core.connection;
        let (mut generation, mut sent) = (connection.generation(), Instant::now());
        loop {
            tokio::time::sleep(CHECK).await;
            if sent.elapsed() < HEARTBEAT && generation == connection.generation() {
                continue;
            }
            (generation, sent) = (connection.generation(), Instant::now());
            if let Err(failure) = self.send_heartbeat().await {
                warn!("cannot send a heartbeat of agent {}: {failure}; retrying", self.card["name"]);
            }
        }
    }

    async fn send_heartbeat(&self) -> Result<(), Error> {
        match self.send_report().await {
            Err(Error::NotFound(_)) => self.register().await?,
            result => result?,
        }
        let checked = self.others.lock().unwrap().checked;
        if checked.elapsed() >= OTHERS_CHECK { self.look_for_others().await } else { Ok(()) }
    }

    async fn unregister(&self) -> Result<(), Error> {
        self.look_for_others().await?;
        if self.others.lock().unwrap().until.is_some_and(|until| Instant::now() < until) {
            return Ok(());
        }
        self.client.call("AGENT.UNREGISTER", &[], json!({"mailbox": self.address(), "name": self.name()})).await.map(drop)
    }
}

/// The file name of the program, so that others see who runs the agent.
fn program_name() -> String {
    let path = std::env::args_os().next().map(std::path::PathBuf::from);
    path.as_deref().and_then(std::path::Path::file_name).unwrap_or_default().to_string_lossy().into()
}
