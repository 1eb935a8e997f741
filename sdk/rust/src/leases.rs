//! Renews leases while the program works on their messages.
//!
//! The broker leases the messages of one FETCH together. Until the program has finished them, the client renews the lease:
//! after each third of its time, and at once after a reconnect, because the broker waits only a few seconds for a worker
//! without a connection. This happens on the thread of the connection, so it continues while the program blocks the threads of
//! its runtime. If the broker has given a message to another worker meanwhile, the client reports it as lost.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::client::{Client, Core};
use crate::errors::Error;
use crate::options::AckOptions;
use crate::patience::Patience;
use crate::retry::all;

const RENEWAL_TICK: Duration = Duration::from_millis(500); // between two checks, or less for short leases
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3); // a renewal that takes longer is repeated with the next check

/// The messages of one FETCH: they share a fencing token, and an end.
pub(crate) struct Lease {
    pub mail_address: String,
    pub group_name: String,
    pub length: Duration,
    pub fence: String,
    /// When the client has got the messages.
    pub arrived: Instant,
    /// Called for each message that the program must not process any more, with the reason.
    on_lost: Box<dyn Fn(i64, Error) + Send + Sync>,
    state: Mutex<State>,
}

struct State {
    end: Instant,
    generation: u64,          // the connection that holds the lease
    unfinished: HashSet<i64>, // the messages that the program still works on
}

impl Lease {
    pub fn new(
        address: &str,
        group_name: &str,
        length: Duration,
        fence: &str,
        now: Instant,
        generation: u64,
        on_lost: impl Fn(i64, Error) + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            mail_address: address.into(),
            group_name: group_name.into(),
            length,
            fence: fence.into(),
            arrived: now,
            on_lost: Box::new(on_lost),
            state: Mutex::new(State {
                end: now + length,
                generation,
                unfinished: HashSet::new(),
            }),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn end(&self) -> Instant {
        self.state().end
    }

    /// The program works on a message.
    pub fn begin(&self, msg_id: i64) {
        self.state().unfinished.insert(msg_id);
    }

    /// The program has finished with a message. Returns whether it worked on it before.
    pub fn finish(&self, msg_id: i64) -> bool {
        self.state().unfinished.remove(&msg_id)
    }

    fn is_due(&self, generation: u64) -> bool {
        let state = self.state();
        state.generation != generation
            || state.end.saturating_duration_since(Instant::now()) < self.length * 2 / 3
    }

    /// Renew the lease for one unfinished message, and report each message that it does not hold any more.
    async fn renew(self: Arc<Self>, client: Client) {
        loop {
            let Some(msg_id) = self.state().unfinished.iter().next().copied() else {
                return;
            };
            let (generation, start) = (client.core.connection.generation(), Instant::now());
            let (outcome, fence) = (Some("working".into()), Some(self.fence.clone()));
            let options = AckOptions {
                outcome,
                fence,
                ack_wait: Some(self.length),
                ..Default::default()
            };
            match client
                .acknowledge(&self.mail_address, &self.group_name, vec![msg_id], options)
                .await
            {
                Ok(()) => {
                    let mut state = self.state();
                    (state.end, state.generation) = (start + self.length, generation);
                    return;
                }
                Err(
                    failure @ (Error::DeliveryLost(_) | Error::NotFound(_) | Error::TaskEnded(_)),
                ) => {
                    if self.finish(msg_id) {
                        (self.on_lost)(msg_id, failure);
                    }
                }
                Err(_) => return, // the next check repeats the renewal
            }
        }
    }
}

/// All leases of a client, and whether a task renews them.
#[derive(Default)]
pub(crate) struct Leases {
    leases: Vec<Arc<Lease>>,
    is_running: bool,
}

/// Renew the lease until none of its messages is unfinished.
pub(crate) fn keep(client: &Client, lease: Arc<Lease>) {
    let mut leases = client.core.leases.lock().unwrap();
    leases.leases.push(lease);
    if !leases.is_running {
        leases.is_running = true;
        client
            .core
            .connection
            .runtime()
            .spawn(renew_all(Arc::downgrade(&client.core)));
    }
}

/// Ends when there are no leases any more, or no user of the client.
async fn renew_all(core: Weak<Core>) {
    loop {
        let Some(pause) = core
            .upgrade()
            .and_then(|core| core.leases.lock().unwrap().next_check())
        else {
            return;
        };
        sleep(pause).await;
        let Some(core) = core.upgrade() else { return };
        let generation = core.connection.generation();
        let due = core
            .leases
            .lock()
            .unwrap()
            .leases
            .iter()
            .filter(|lease| lease.is_due(generation))
            .cloned()
            .collect::<Vec<_>>();
        let client = Client {
            core,
            timeout: RENEWAL_TIMEOUT,
            patience: Patience::Usual,
        };
        all(due.into_iter().map(|lease| lease.renew(client.clone()))).await;
    }
}

impl Leases {
    /// The time until the next check, or `None` if there are no leases.
    fn next_check(&mut self) -> Option<Duration> {
        self.leases
            .retain(|lease| !lease.state().unfinished.is_empty());
        self.is_running = !self.leases.is_empty();
        let shortest = self.leases.iter().map(|lease| lease.length / 6).min()?;
        Some(shortest.min(RENEWAL_TICK))
    }
}
