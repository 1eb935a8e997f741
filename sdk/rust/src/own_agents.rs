//! Remembers the owner tokens of the agents that this program runs, and forgets agents that have ended (docs/design/routing.md).

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use serde_json::Value;

use crate::agent_names::{ADDRESS_BYTES_MAX, hashed_address, owner_token};
use crate::message::public_address;

pub(crate) const ENDED_AGENTS_MAX: usize = 1024;

/// The mailbox for the messages that an agent could not process. A private one has the same owner token.
pub(crate) fn dead_letter_address(address: &str) -> String {
    let target = public_address(address);
    let is_long = target.len() + ".dead".len() > ADDRESS_BYTES_MAX;
    let start = if is_long {
        hashed_address(target)
    } else {
        target.into()
    };
    format!("{start}.dead{}", &address[target.len()..])
}

/// The complete addresses that the agent key gives for a public one. Dead letters have the token of their source.
pub(crate) fn derived_addresses(key: &str, address: &str) -> Vec<String> {
    if key.is_empty() {
        return Vec::new();
    }
    let sources = std::iter::once(address).chain(address.strip_suffix(".dead"));
    sources
        .map(|source| format!("{address}~{}", owner_token(key, source)))
        .collect()
}

fn is_derivable(key: &str, complete: &String) -> bool {
    !complete.contains('~') || derived_addresses(key, public_address(complete)).contains(complete)
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct AgentId {
    name: String,
    complete: String,
}

impl AgentId {
    fn addresses(&self) -> [String; 2] {
        [self.complete.clone(), dead_letter_address(&self.complete)]
    }
}

#[derive(Default)]
struct Use {
    instances: usize,  // that run
    needs_token: bool, // the mailbox may exist, and the agent key does not give the token
}

#[derive(Default)]
struct OwnMailbox {
    complete: String,
    agents: HashSet<AgentId>, // empty if only the agent key has opened it
}

#[derive(Default)]
struct Tables {
    mailboxes: HashMap<String, OwnMailbox>, // by public address
    names: HashMap<String, String>,         // by name of the agent
    uses: HashMap<AgentId, Use>,
    ended: VecDeque<AgentId>, // those that may be forgotten, the oldest first
    has_forgotten: bool,
}

impl Tables {
    fn store(&mut self, complete: String) -> &mut OwnMailbox {
        let mailbox = self
            .mailboxes
            .entry(public_address(&complete).into())
            .or_default();
        mailbox.complete = complete;
        mailbox
    }

    fn retire(&mut self, id: AgentId) {
        self.ended.push_back(id);
        if self.ended.len() > ENDED_AGENTS_MAX
            && let Some(oldest) = self.ended.pop_front()
        {
            self.forget(&oldest);
        }
    }

    fn forget(&mut self, id: &AgentId) {
        self.has_forgotten = true;
        self.uses.remove(id);
        if self.names.get(&id.name) == Some(&id.complete) {
            self.names.remove(&id.name);
        }
        for complete in id.addresses() {
            let address = public_address(&complete);
            if let Some(mailbox) = self.mailboxes.get_mut(address) {
                mailbox.agents.remove(id);
                if mailbox.agents.is_empty() {
                    self.mailboxes.remove(address);
                }
            }
        }
    }
}

/// An instance of an agent counts as running until this is dropped.
pub(crate) struct RunningInstance(Arc<OwnAgents>, AgentId);

impl Drop for RunningInstance {
    fn drop(&mut self) {
        let mut tables = self.0.tables();
        let Some(used) = tables.uses.get_mut(&self.1) else {
            return;
        };
        used.instances -= 1;
        if used.instances == 0 && !used.needs_token {
            tables.retire(self.1.clone());
        }
    }
}

/// The complete addresses of the agents that this program runs on one broker or cluster. So the program can use the public ones,
/// which it also finds in the registry, with each of its clients.
#[derive(Default)]
pub(crate) struct OwnAgents(Mutex<Tables>);

static ALL: LazyLock<Mutex<HashMap<String, Arc<OwnAgents>>>> = LazyLock::new(Mutex::default); // by the servers

impl OwnAgents {
    pub fn of(servers: &str) -> Arc<Self> {
        ALL.lock()
            .unwrap()
            .entry(servers.into())
            .or_default()
            .clone()
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.0.lock().unwrap()
    }

    /// Count an instance of an agent. `key` is the agent key of the user.
    pub fn add(self: &Arc<Self>, name: &str, address: &str, key: &str) -> RunningInstance {
        let id = AgentId {
            name: name.into(),
            complete: address.into(),
        };
        let needs_token = !id.addresses().iter().all(|each| is_derivable(key, each));
        let mut tables = self.tables();
        let used = tables.uses.entry(id.clone()).or_default();
        used.instances += 1;
        used.needs_token = needs_token;
        tables.ended.retain(|each| *each != id);
        tables.names.insert(name.into(), address.into());
        for each in id.addresses() {
            tables.store(each).agents.insert(id.clone());
        }
        RunningInstance(self.clone(), id)
    }

    /// This program can read the mailbox at this complete address.
    pub fn open(&self, address: String) {
        self.tables().store(address);
    }

    /// The owner token of this mailbox is of no more use, unless an agent still runs there.
    pub fn on_mailbox_removed(&self, mail_address: &str) {
        let (address, mut tables) = (public_address(mail_address), self.tables());
        let agents = tables
            .mailboxes
            .get(address)
            .map(|mailbox| mailbox.agents.clone())
            .unwrap_or_default();
        if agents.is_empty() {
            tables.mailboxes.remove(address);
        }
        for id in agents {
            if public_address(&id.complete) == address
                && let Some(used) = tables.uses.get_mut(&id)
                && used.needs_token
            {
                used.needs_token = false;
                if used.instances == 0 {
                    tables.retire(id);
                }
            }
        }
    }

    pub fn complete(&self, address: &str) -> String {
        self.tables()
            .mailboxes
            .get(address)
            .map_or_else(|| address.into(), |mailbox| mailbox.complete.clone())
    }

    /// The name of the agent whose mailbox has this address.
    pub fn name_at(&self, address: &str) -> Option<String> {
        let tables = self.tables();
        let mut agents = tables.names.iter();
        let (name, _) = agents.find(|(_, own)| public_address(own) == public_address(address))?;
        Some(name.clone())
    }

    pub fn has_forgotten(&self) -> bool {
        self.tables().has_forgotten
    }

    pub fn has(&self, address: &str) -> bool {
        self.tables().mailboxes.contains_key(address)
    }

    /// The public address for an address, or for the name of one of these agents.
    pub fn address_for(&self, text: &str) -> String {
        public_address(self.tables().names.get(text).map_or(text, String::as_str)).into()
    }

    /// The body of a command about an agent, with the complete address if this program runs the agent.
    pub fn with_owner(&self, mut body: Value) -> Value {
        let text = |name| body[name].as_str().filter(|text: &&str| !text.is_empty());
        let known = || text("name").and_then(|name| self.tables().names.get(name).cloned());
        let mailbox: Option<String> = text("mailbox").map(Into::into).or_else(known);
        if let Some(mailbox) = mailbox {
            body["mailbox"] = self.complete(&mailbox).into();
        }
        body
    }
}
