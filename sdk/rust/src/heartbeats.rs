//! Keeps all agents of a client online with one timer and one KEEPALIVE. docs/design/liveness.md has the protocol.
//!
//! The timer runs on the thread of the connection, so the agents stay online while a function blocks the runtime of the program.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Once, Weak};
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::sync::Semaphore;
use tracing::warn;

use crate::agent::AgentState;
use crate::client::{Client, Core};
use crate::message::public_address;
use crate::own_agents::OwnAgents;
use crate::patience::Patience;

pub(crate) const HEARTBEAT: Duration = Duration::from_secs(10); // after three missing ones, DISCOVER does not return the agent
const CHECK: Duration = Duration::from_secs(1); // a heartbeat follows this long after a reconnect
const REPORTS_AT_ONCE: usize = 32; // enough to share commits and writes

/// The lease of one client.
pub(crate) struct Heartbeats {
    pub turns: Semaphore, // for REPORTs
    lease_id: Mutex<String>,
    agents: Mutex<Vec<Weak<AgentState>>>,
    starting: Once,
    own_agents: Arc<OwnAgents>,
    mailboxes: Mutex<Mailboxes>,
}

/// The state of the client's mailboxes, by public address.
#[derive(Default)]
struct Mailboxes {
    workers: HashMap<String, usize>, // how many run
    unserved: HashSet<String>,       // own ones whose last worker has ended with an error
}

/// A REGISTER whose outcome is unknown. Dropping it replaces the lease.
pub(crate) struct Unconfirmed<'a>(pub &'a Heartbeats);

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        self.0.replace_lease();
    }
}

impl Heartbeats {
    pub fn new(own_agents: Arc<OwnAgents>) -> Self {
        let (turns, lease_id) = (Semaphore::new(REPORTS_AT_ONCE), Mutex::new(new_id()));
        Self {
            turns,
            lease_id,
            agents: Mutex::default(),
            starting: Once::new(),
            own_agents,
            mailboxes: Mutex::default(),
        }
    }

    pub fn add(&self, agent: &Arc<AgentState>) {
        let address = agent.address();
        self.mailboxes
            .lock()
            .unwrap()
            .unserved
            .remove(public_address(&address));
        self.agents.lock().unwrap().push(Arc::downgrade(agent));
        let core = &agent.client.core;
        self.starting.call_once(|| {
            core.connection
                .runtime()
                .spawn(run(Arc::downgrade(core), core.connection.generation()));
        });
    }

    /// Returns the agents of the client, including those that are closing.
    pub fn agents(&self) -> Vec<Arc<AgentState>> {
        let mut agents = self.agents.lock().unwrap();
        agents.retain(|agent| agent.strong_count() > 0);
        agents.iter().filter_map(Weak::upgrade).collect()
    }

    pub fn lease_id(&self) -> String {
        self.lease_id.lock().unwrap().clone()
    }

    /// The lease may hold an instance that does not run. It lapses, and the others move with the next heartbeat.
    pub fn replace_lease(&self) {
        *self.lease_id.lock().unwrap() = new_id();
    }

    /// Returns the address for `on_worker_ended`.
    pub fn on_worker_started(&self, mail_address: &str) -> String {
        let address = self.own_agents.address_for(mail_address);
        let mut mailboxes = self.mailboxes.lock().unwrap();
        *mailboxes.workers.entry(address.clone()).or_default() += 1;
        mailboxes.unserved.remove(&address);
        address
    }

    /// The error of a worker does not end the program, so its agent continues.
    pub fn on_worker_ended(&self, address: String, has_failed: bool) {
        let agents = self.agents();
        let mut mailboxes = self.mailboxes.lock().unwrap();
        let others = mailboxes
            .workers
            .remove(&address)
            .map_or(0, |count| count - 1);
        if others > 0 {
            mailboxes.workers.insert(address, others);
        } else if has_failed && self.own_agents.has(&address) {
            mailboxes.unserved.insert(address);
            let running = Vec::from_iter(agents.iter().map(|agent| agent.address()));
            mailboxes.unserved.retain(|each| {
                running
                    .iter()
                    .any(|complete| public_address(complete) == each)
            });
        }
    }

    /// Whether the agents of this mailbox must report that they are unavailable.
    pub fn is_unserved(&self, address: &str) -> bool {
        self.mailboxes.lock().unwrap().unserved.contains(address)
    }

    async fn renew(&self, client: &Client) {
        let (lease_id, mut leased) = (self.lease_id(), self.agents());
        leased.retain(|agent| agent.is_running() && agent.has_lease(&lease_id));
        if leased.is_empty() {
            return;
        }
        let count = match client
            .call("AGENT.KEEPALIVE", &[], json!({"lease": lease_id}))
            .await
        {
            Ok(reply) => reply["agents"].as_u64(), // absent if a shard has not replied
            Err(failure) => {
                warn!(
                    "cannot send the heartbeat of {} agents: {failure}; retrying",
                    leased.len()
                );
                None
            }
        };
        leased.retain(|agent| agent.is_running());
        if count.is_some_and(|count| count < leased.len() as u64) {
            leased
                .iter()
                .for_each(|agent| agent.lease_id.lock().unwrap().clear());
        }
    }

    /// Start a REPORT for each agent that the lease does not cover.
    fn start_reports(&self) {
        let lease_id = self.lease_id();
        for agent in self.agents() {
            if !agent.has_lease(&lease_id) || !agent.is_reported() {
                agent.must_report.set();
            }
        }
    }
}

fn new_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Send heartbeats, also after each reconnect. Between them, this task does not keep the client alive.
async fn run(core: Weak<Core>, mut generation: u64) {
    let mut sent = Instant::now();
    loop {
        tokio::time::sleep(CHECK).await;
        let Some(core) = core.upgrade() else { return };
        if sent.elapsed() < HEARTBEAT && generation == core.connection.generation() {
            continue;
        }
        (generation, sent) = (core.connection.generation(), Instant::now());
        let client = Client {
            core,
            timeout: HEARTBEAT,
            patience: Patience::Usual,
        };
        client.core.heartbeats.renew(&client).await;
        client.core.heartbeats.start_reports();
    }
}
