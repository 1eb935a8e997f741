//! Reads one mailbox as a member of a consumer group: fetches ahead, hands out messages, keeps their leases, acknowledges
//! them, and survives reconnects. Delivery is at least once.

use std::collections::HashMap;
use std::mem::take;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use async_nats::Subject;
use tokio::sync::Notify;
use tokio::task::{Id, try_id};
use tokio::time::timeout;
use tracing::{info, warn};

use crate::acks::AckSender;
use crate::client::Client;
use crate::commands::FETCH_WAIT;
use crate::draining::DrainDeadline;
use crate::environment::{WORKER, variable};
use crate::errors::Error;
use crate::inflight::{Handled, InflightMessages, Report, Returned};
use crate::leases::{Lease, keep};
use crate::logs::report;
use crate::message::{Message, Source, public_address};
use crate::options::{AckOptions, ConsumeOptions, FetchOptions};
use crate::pattern::{Pattern, Turns, is_pattern};
use crate::retry::{Backoff, Event, either};
use crate::sealing::new_id;
use crate::sealing::refusal;
use crate::window::{End, is_readable};
use crate::workers::{Workers, current};

pub(crate) const LEASE: Duration = Duration::from_secs(30);
pub(crate) const WAIT: Duration = Duration::from_secs(5); // of a FETCH; after it, an idle consumer waits with a window
pub(crate) const GROUP_NAME: &str = "default";
pub(crate) const CONCURRENCY: usize = 1;
pub(crate) const FETCH_AHEAD: usize = 250; // with 100, a message costs the broker and the client a fifth more time
pub(crate) const FETCH_MESSAGES_MAX: usize = 1000;
/// Kubernetes kills a container after 30 s, and closing may take some seconds.
const GRACE: Duration = Duration::from_secs(20);
const AT_ONCE: Duration = Duration::from_secs(1); // a worker that is dropped so early is probably a mistake
pub(crate) const STALLED: Duration = Duration::from_secs(1);
const CLOSE_DELAY: Duration = Duration::from_millis(100); // a returned message waits until the connection is closed
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(200); // a message waits while its previous attempt still runs

pub(crate) struct Consumer {
    pub client: Client,
    given_address: String,           // or a name
    found_address: OnceLock<String>, // since the first reply
    pub group_name: String,
    pub ack_wait: Duration,
    pub auto_ack: bool,
    pub options: ConsumeOptions,
    started: Instant,
    state: Mutex<State>,
    pub acks: AckSender,
    pub workers: Option<Workers>,
    reader: Mutex<Option<Id>>, // the task that has requested the latest message in a loop
    turns: Option<Arc<Turns>>, // in a loop over a pattern, for the consumer of the pattern and its members
    this: Weak<Self>,
    arrivals: Notify, // wakes one worker for each message, and all of them at the end
    pub has_capacity: Event, // also set at the end
    pub has_returned: Event, // a message, since the window was opened
    version: String,  // a random one lets each new worker try a paused task once
    pub is_stopping: Event,
    pub drain_deadline: DrainDeadline,
    is_canceled: Event,
    pub ended: Event,
    pub is_closing: Event, // the last FETCH must end
    fetched: Event,        // the last FETCH has its response
}

pub(crate) struct State {
    pub inflight: InflightMessages,
    unhandled: HashMap<&'static str, Vec<Returned>>, // messages to return, by outcome
    failure: Option<Error>,
}

impl Consumer {
    pub fn start(
        client: &Client,
        mail_address: &str,
        options: ConsumeOptions,
        workers: Option<Workers>,
    ) -> Arc<Self> {
        let turns = (workers.is_none() && is_pattern(mail_address)).then(Arc::default);
        Self::start_with(client, mail_address, options, workers, turns)
    }

    /// Start the consumer of one mailbox of this pattern.
    pub fn start_member(&self, address: &str) -> Arc<Self> {
        let workers = self
            .workers
            .as_ref()
            .map(|workers| Workers::new(workers.function.clone(), &self.options));
        Self::start_with(
            &self.client,
            address,
            self.options.clone(),
            workers,
            self.turns.clone(),
        )
    }

    /// Creates a consumer that reads nothing yet.
    pub fn new(
        client: &Client,
        mail_address: &str,
        mut options: ConsumeOptions,
        workers: Option<Workers>,
        turns: Option<Arc<Turns>>,
    ) -> Arc<Self> {
        let limit = options
            .num_msgs
            .unwrap_or(FETCH_AHEAD)
            .min(FETCH_MESSAGES_MAX);
        let inflight = InflightMessages::new(
            limit,
            options.concurrency.unwrap_or(CONCURRENCY).max(1),
            Instant::now(),
        );
        let version = options
            .version
            .take()
            .or_else(|| variable("MQ9_WORKER_VERSION"));
        options.version = version
            .map(|version| version.trim().to_owned())
            .filter(|version| !version.is_empty());
        Arc::new_cyclic(|this| Self {
            version: options.version.clone().unwrap_or_else(new_id),
            client: client.clone(),
            given_address: mail_address.into(),
            found_address: OnceLock::new(),
            group_name: options.group_name.clone().unwrap_or(GROUP_NAME.into()),
            ack_wait: options.ack_wait.unwrap_or(LEASE),
            auto_ack: options.auto_ack.unwrap_or(true),
            options,
            started: Instant::now(),
            state: Mutex::new(State {
                inflight,
                unhandled: HashMap::new(),
                failure: None,
            }),
            acks: AckSender::new(),
            workers,
            reader: Mutex::new(try_id()),
            turns,
            this: this.clone(),
            arrivals: Notify::new(),
            has_capacity: Event::new(),
            has_returned: Event::new(),
            is_stopping: Event::new(),
            drain_deadline: DrainDeadline::default(),
            is_canceled: Event::new(),
            ended: Event::new(),
            is_closing: Event::new(),
            fetched: Event::new(),
        })
    }

    fn start_with(
        client: &Client,
        mail_address: &str,
        options: ConsumeOptions,
        workers: Option<Workers>,
        turns: Option<Arc<Turns>>,
    ) -> Arc<Self> {
        let consumer = Self::new(client, mail_address, options, workers, turns);
        client.core.on_consumer_started(&consumer);
        if is_pattern(mail_address) {
            tokio::spawn(consumer.clone().follow());
            return consumer;
        }
        let served = consumer
            .workers
            .is_some()
            .then(|| client.core.heartbeats.on_worker_started(mail_address));
        tokio::spawn(consumer.clone().run(served));
        tokio::spawn(consumer.clone().fetch_all());
        tokio::spawn(consumer.clone().send_acks());
        consumer
    }

    pub fn mail_address(&self) -> &str {
        self.found_address.get().unwrap_or(&self.given_address)
    }

    pub fn ends_when_empty(&self) -> bool {
        self.options.until_empty == Some(true)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    // --- The end ----------------------------------------------------------------------------------------------------

    /// Finish the running work, then stop.
    ///
    /// A loop has no running work if its own task calls this: the program has left the loop, but not dropped it yet.
    pub async fn drain(self: Arc<Self>, caller: Option<Id>, deadline: Option<Instant>) {
        self.drain_deadline.begin(deadline);
        if self.workers.is_none() && *self.reader.lock().unwrap() == caller {
            return self.stop().await;
        }
        self.stop_fetching();
        self.return_buffered();
        let function = |consumer: &Self| {
            consumer
                .workers
                .as_ref()
                .map(|workers| Arc::as_ptr(&workers.function).addr())
        };
        if current().is_none_or(|consumer| function(&consumer) != function(&self)) {
            self.ended.wait().await; // a function does not wait for itself
        }
    }

    /// Stop now. Further calls have no effect.
    pub async fn stop(self: Arc<Self>) {
        self.cancel();
        self.ended.wait().await;
    }

    pub fn cancel(&self) {
        self.drain_deadline.begin(Some(Instant::now()));
        self.stop_fetching();
        self.is_canceled.set();
    }

    /// Stop because the client closes. Returned messages wait until then, so that a waiting FETCH does not get them.
    pub async fn close(self: Arc<Self>) {
        self.clone().stop().await;
        self.is_closing.set();
        self.fetched.wait().await;
        self.return_unhandled(CLOSE_DELAY).await;
    }

    fn stop_fetching(&self) {
        self.is_stopping.set();
        self.arrivals.notify_waiters();
        self.has_capacity.set();
        self.request_turn();
    }

    fn request_turn(&self) {
        if let Some(turns) = &self.turns {
            turns.request(&self.this);
        }
    }

    fn return_buffered(&self) {
        let mut state = self.state();
        let buffered = state.inflight.clear_buffer();
        state
            .unhandled
            .entry("release")
            .or_default()
            .extend(buffered);
    }

    /// Replaces `run` and `fetch_all` for a pattern.
    async fn follow(self: Arc<Self>) {
        let mut pattern = Pattern::new(&self);
        if let Some(Err(failure)) = either(pattern.follow(), self.is_stopping.wait()).await {
            self.on_failure(failure);
        }
        self.stop_fetching();
        pattern.finish(&self.is_canceled).await;
        self.ended.set();
        self.fetched.set();
    }

    /// `served` is the address for which the heartbeats count it as a worker.
    async fn run(self: Arc<Self>, served: Option<String>) {
        match &self.workers {
            Some(workers) => drop(either(workers.run(&self), self.is_canceled.wait()).await),
            None => self.is_canceled.wait().await,
        }
        self.stop_fetching();
        self.return_buffered();
        {
            let mut state = self.state();
            let unfinished = state.inflight.clear_unfinished();
            // A loop may have ended because it failed; then the attempt must count, or the message returns for ever.
            let outcome = if self.workers.is_some() {
                "release"
            } else {
                "retry"
            };
            state
                .unhandled
                .entry(outcome)
                .or_default()
                .extend(unfinished);
        }
        if let Some(address) = served {
            self.client
                .core
                .heartbeats
                .on_worker_ended(address, self.failure().is_some());
        }
        self.finish_acks().await;
        self.ended.set();
        self.acks.on_ended();
    }

    // --- Fetching ---------------------------------------------------------------------------------------------------

    /// Fetch until the consumer stops, then return the messages that no worker has handled.
    async fn fetch_all(self: Arc<Self>) {
        self.fetch_until_stopped().await;
        if !self.is_closing.happened() {
            self.return_unhandled(Duration::ZERO).await;
            self.ended.wait().await;
        }
        if !self.is_closing.happened() {
            self.return_unhandled(Duration::ZERO).await;
        }
        self.fetched.set();
    }

    async fn fetch_until_stopped(self: &Arc<Self>) {
        if let (Some(true), Err(failure)) =
            (self.options.sealed_only, self.client.core.sealer.own_key())
        {
            return self.on_failure(failure);
        }
        let (mut is_first, mut has_failed, mut pauses) = (true, false, Backoff::new());
        let connection = &self.client.core.connection;
        let mut may_open = !self.ends_when_empty(); // a window
        let mut is_read = false; // the last FETCH has probably got the last messages, or the consumer is idle
        while !self.is_stopping.happened() {
            self.return_waiting().await;
            let (count, is_buffering) = {
                let state = self.state();
                let count = state.inflight.fetch_size();
                if count == 0 {
                    self.has_capacity.clear();
                }
                (count, state.inflight.has_buffered())
            };
            if self.is_stopping.happened() {
                return; // it may have happened before `has_capacity` was cleared
            }
            if count == 0 {
                // Until a worker takes a message, or until the buffered messages have waited too long.
                self.has_capacity
                    .wait_for(if is_buffering { STALLED } else { Duration::MAX })
                    .await;
                continue;
            }
            if take(&mut is_read) && may_open {
                if connection.run(self.clone().read_window()).await == Some(End::Lost) {
                    // A later FETCH without `hold` would also end the leases that the new connection has renewed by then.
                    has_failed = self.state().inflight.fetch_size() > 0;
                }
                continue;
            }
            // Without `hold`, the broker repeats a lost reply, but also the messages in progress.
            let hold = !has_failed || self.state().inflight.count() > 0;
            let options = FetchOptions {
                force_deliver: self.options.force_deliver.filter(|_| is_first),
                hold: Some(hold),
                ..self.fetch_options(count)
            };
            self.state().inflight.on_fetch_sent();
            let may_end = self.ends_when_empty() && self.state().inflight.count() == 0;
            match either(
                self.client.fetch_messages(self.mail_address(), options),
                self.is_closing.wait(),
            )
            .await
            {
                None => return,
                Some(Ok(messages)) => {
                    self.found_address
                        .get_or_init(|| self.client.known_address(&self.given_address));
                    if may_end && messages.is_empty() && self.is_empty().await {
                        return self.stop_fetching();
                    }
                    (is_first, has_failed, pauses) = (false, false, Backoff::new());
                    may_open = may_open && messages.iter().all(is_readable);
                    let found = messages.len();
                    self.take(messages, None).await;
                    let inflight = &self.state().inflight;
                    is_read = match found {
                        0 => inflight.count() == 0,
                        _ => {
                            (found < count || count <= inflight.workers)
                                && self.takes_unasked(inflight)
                        }
                    };
                }
                Some(Err(failure)) if failure.is_retryable() => {
                    warn!(
                        "cannot fetch from {}: {failure}; retrying",
                        public_address(self.mail_address())
                    );
                    has_failed = true;
                    either(pauses.pause(), self.is_stopping.wait()).await;
                }
                Some(Err(failure)) => return self.on_failure(failure),
            }
        }
    }

    /// Whether messages may arrive while others are in flight.
    pub fn takes_unasked(&self, inflight: &InflightMessages) -> bool {
        self.auto_ack && self.options.tags.is_none() && !inflight.is_unbuffered
    }

    /// Whether no message waits for the group. After an empty FETCH, messages can still wait: for
    /// their next attempt, their key, or the rate limit.
    async fn is_empty(&self) -> bool {
        if self
            .options
            .tags
            .as_ref()
            .is_some_and(|tags| !tags.is_empty())
            && self.options.fixed_tags != Some(true)
        {
            return true; // the numbers of the group include other messages
        }
        match self.client.mailbox_info(self.mail_address()).await {
            Ok(info) => info
                .groups
                .iter()
                .all(|group| group.name != self.group_name || group.lag <= group.unacked),
            Err(failure) => matches!(failure, Error::Forbidden(_)),
        }
    }

    /// Other members of the group can have the buffered messages if the workers do not keep up.
    pub async fn return_waiting(&self) {
        {
            let mut state = self.state();
            let waited = state.inflight.stop_waiting(Instant::now());
            state.unhandled.entry("release").or_default().extend(waited);
        }
        self.return_unhandled(Duration::ZERO).await;
    }

    pub fn fetch_options(&self, count: usize) -> FetchOptions {
        FetchOptions {
            group_name: Some(self.group_name.clone()),
            num_msgs: Some(count),
            max_wait: Some(self.options.max_wait.unwrap_or(if self.ends_when_empty() {
                FETCH_WAIT
            } else {
                WAIT
            })),
            deliver: self.options.deliver.clone(),
            from_id: self.options.from_id,
            from_time: self.options.from_time,
            force_deliver: None,
            tags: self.options.tags.clone(),
            fixed_tags: self.options.fixed_tags,
            ack_wait: Some(self.ack_wait),
            hold: Some(true),
            fence: Some(true),
            worker: self.workers.as_ref().map(|_| WORKER.clone()),
            version: Some(self.version.clone()),
        }
    }

    /// The messages of one lease have arrived. A window delivers one, with the subject for its `outcome`.
    pub async fn take(self: &Arc<Self>, messages: Vec<Message>, outcome: Option<Subject>) {
        let (now, generation) = (Instant::now(), self.client.core.connection.generation());
        let messages = self.without_early(messages, now).await;
        let Some(first) = messages.first() else {
            return;
        };
        let report = outcome.map(|subject| Report {
            msg_id: first.msg_id,
            subject,
            generation,
        });
        let consumer = Arc::downgrade(self);
        let on_lost = move |msg_id, reason| {
            if let Some(consumer) = consumer.upgrade() {
                consumer.on_lost(msg_id, reason);
            }
        };
        let lease = Lease::new(
            self.mail_address(),
            &self.group_name,
            self.ack_wait,
            &first.fence,
            now,
            generation,
            on_lost,
        );
        let count = {
            let mut state = self.state();
            let added = state.inflight.add(messages, &lease, now);
            if let Some(report) = report {
                state.inflight.on_reportable(report);
            }
            if state.inflight.has_handled() {
                self.acks.has_work.set(); // a reported message may have arrived again
            }
            let surplus = state.inflight.clear_surplus();
            state
                .unhandled
                .entry("release")
                .or_default()
                .extend(surplus);
            added.len().min(state.inflight.workers)
        };
        keep(&self.client, lease);
        (0..count).for_each(|_| self.arrivals.notify_one());
        self.request_turn();
        if self.is_stopping.happened() {
            self.return_buffered();
        }
    }

    /// Return the messages whose previous attempts still run here. Otherwise the end of those would drop the new ones.
    async fn without_early(&self, mut messages: Vec<Message>, now: Instant) -> Vec<Message> {
        let early: Vec<Returned> = {
            let state = self.state();
            let early =
                messages.extract_if(.., |message| state.inflight.is_next_attempt(message, now));
            early
                .map(|message| (message.fence, message.msg_id))
                .collect()
        };
        if !early.is_empty() {
            self.state()
                .unhandled
                .entry("release")
                .or_default()
                .extend(early);
            Box::pin(self.return_unhandled(NEXT_ATTEMPT_DELAY)).await;
        }
        messages
    }

    /// End with an error that a retry cannot fix. A loop returns it, and so does `wait`.
    fn on_failure(&self, failure: Error) {
        if self.is_stopping.happened() {
            return;
        }
        if self.workers.is_some() {
            report(&format!(
                "the worker of {} ends: {failure}",
                public_address(self.mail_address())
            ));
        }
        self.state().failure = Some(failure);
        self.stop_fetching();
        if self.workers.is_some() {
            self.is_canceled.set();
        }
    }

    pub fn failure(&self) -> Option<Error> {
        self.state().failure.clone()
    }

    /// Return messages to the group, so that other members do not have to wait until the leases expire.
    async fn return_unhandled(&self, delay: Duration) {
        let unhandled = take(&mut self.state().unhandled);
        let mut batches: HashMap<(&str, String), Vec<i64>> = HashMap::new();
        for (outcome, messages) in unhandled {
            for (fence, msg_id) in messages {
                batches.entry((outcome, fence)).or_default().push(msg_id);
            }
        }
        for ((outcome, fence), ids) in batches {
            let (outcome, fence) = (Some(outcome.into()), Some(fence));
            let options = AckOptions {
                outcome,
                fence,
                delay: Some(delay),
                ..Default::default()
            };
            // If this fails, the group gets the messages when their leases expire.
            let _ = self
                .client
                .acknowledge(self.mail_address(), &self.group_name, ids, options)
                .await;
        }
    }

    // --- Handling ---------------------------------------------------------------------------------------------------

    /// The next message, or `None` at the end.
    ///
    /// A loop allocates this future for each message. So the large futures of rare cases are in boxes of their own.
    pub async fn next(self: &Arc<Self>) -> Option<Message> {
        *self.reader.lock().unwrap() = try_id();
        match &self.turns {
            Some(turns) => Box::pin(self.next_of_members(turns)).await,
            None => self.next_own(true).await,
        }
    }

    /// The mailboxes of a pattern take turns.
    async fn next_of_members(&self, turns: &Turns) -> Option<Message> {
        while !self.is_stopping.happened() {
            let Some(member) = turns.next().await.filter(|_| !self.is_stopping.happened()) else {
                continue;
            };
            if let Some(message) = member.next_own(false).await {
                member.request_turn();
                return Some(message);
            }
            if member.is_stopping.happened() {
                member.is_canceled.set();
            }
        }
        None
    }

    async fn next_own(self: &Arc<Self>, waits: bool) -> Option<Message> {
        while !self.is_stopping.happened() {
            let mut arrival = pin!(self.arrivals.notified());
            let taken = {
                let mut state = self.state();
                let message = state.inflight.next(Instant::now());
                if message.is_none() {
                    arrival.as_mut().enable(); // under the lock, so that each later message finds this worker
                }
                message.map(|message| (state.inflight.is_finished(&message), message))
            };
            self.has_capacity.set();
            match taken {
                Some((true, message)) => self.on_handled(message.handled(), &message.fence, true),
                Some((false, mut message)) => {
                    message.source = Source::Consumer(self.clone());
                    let Some(reason) = refusal(&message, self.options.sealed_only == Some(true))
                    else {
                        return Some(message);
                    };
                    Box::pin(message.refuse(self.mail_address(), &reason)).await;
                }
                None if !waits => break,
                None if self.is_stopping.happened() => {} // it may have happened before `arrival` existed
                None => arrival.await,
            }
        }
        None
    }

    /// The state, for the attempt with this fencing token. `None` if a later attempt has the message.
    fn state_for(&self, msg_id: i64, fence: &str) -> Option<MutexGuard<'_, State>> {
        Some(self.state()).filter(|state| !state.inflight.is_replaced(msg_id, fence))
    }

    /// The program has finished with a message.
    pub fn on_handled(&self, message: Handled, fence: &str, is_acknowledged: bool) {
        let Some(mut state) = self.state_for(message.0, fence) else {
            return;
        };
        let now = Instant::now();
        let is_reported = is_acknowledged && state.inflight.report(message, now);
        if !is_acknowledged {
            state.inflight.on_kept(message.0, now);
        } else if !is_reported {
            state.inflight.on_handled(message, now);
        }
        drop(state);
        if is_reported {
            &self.acks.has_reports
        } else {
            &self.acks.has_work
        }
        .set();
        self.has_capacity.set();
    }

    /// The message goes back to the group. Returns its lease, or `None` if another worker has the message.
    pub fn on_returned(&self, msg_id: i64, fence: &str) -> Option<Arc<Lease>> {
        let lease = self
            .state_for(msg_id, fence)?
            .inflight
            .on_returned(msg_id, Instant::now());
        self.has_returned.set();
        self.has_capacity.set();
        lease
    }

    /// The program has stopped its work on a message. The broker may deliver it again.
    pub async fn on_dropped(&self, message: &Message) {
        if let Some(lease) = self
            .on_returned(message.msg_id, &message.fence)
            .filter(|lease| lease.fence != message.fence)
        {
            // The next attempt has arrived meanwhile, and no worker has got it.
            self.state()
                .unhandled
                .entry("release")
                .or_default()
                .push((lease.fence.clone(), message.msg_id));
            Box::pin(self.return_unhandled(Duration::ZERO)).await;
        }
    }

    /// Return the prefetched messages, so that they do not start during the pause.
    pub async fn on_delivery_paused(&self) {
        self.return_buffered();
        self.return_unhandled(Duration::ZERO).await;
        self.has_capacity.set();
    }

    /// The broker knows the outcome of a message, so it needs no acknowledgement.
    pub fn on_reported(&self, message: &Message) {
        let msg_id = message.msg_id;
        let Some(mut state) = self.state_for(msg_id, &message.fence) else {
            return;
        };
        state.inflight.on_returned(msg_id, Instant::now());
        state.inflight.on_acknowledged(msg_id);
        drop(state);
        self.has_capacity.set();
    }

    /// The lease of an attempt, or `None` if its message is lost or acknowledged.
    pub fn lease_of(&self, msg_id: i64, fence: &str) -> Option<Arc<Lease>> {
        self.state_for(msg_id, fence)?
            .inflight
            .leases
            .get(&msg_id)
            .cloned()
    }

    /// Another worker has the message, or will get it, or its task has ended.
    fn on_lost(&self, msg_id: i64, reason: Error) {
        if self.state().inflight.on_lost(msg_id) {
            warn!("the program should stop its work on message {msg_id}: {reason}");
        }
        if let Some(workers) = &self.workers {
            workers.stop_function(msg_id, reason);
        }
    }

    /// Acknowledge a message now. Returns false if its lease has ended.
    pub async fn ack(&self, message: &Message) -> Result<bool, Error> {
        if self.ended.happened() {
            let options = AckOptions {
                fence: Some(message.fence.clone()),
                ..Default::default()
            };
            let ids = vec![message.msg_id];
            return match self
                .client
                .acknowledge(self.mail_address(), &self.group_name, ids, options)
                .await
            {
                Err(Error::DeliveryLost(_)) => Ok(false),
                result => result.map(|()| true),
            };
        }
        let result = {
            let Some(mut state) = self.state_for(message.msg_id, &message.fence) else {
                return Ok(false);
            };
            if !state.inflight.on_handled(message.handled(), Instant::now()) {
                return Ok(false);
            }
            self.acks.result_of(message.msg_id, &self.ended)
        };
        self.acks.has_work.set();
        self.has_capacity.set();
        result.await.unwrap_or_else(|_| {
            Err(Error::unavailable(
                "the consumer ended before the acknowledgement",
            ))
        })
    }
}

/// Stops the consumer when the program drops it.
pub(crate) struct Running(pub Arc<Consumer>);

impl Running {
    pub async fn stop(&self) {
        self.0.clone().stop().await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A function that runs for each message of a mailbox, in the background: [`Client::work`]. Dropping it is the same as
/// [`stop`](Self::stop).
///
/// A program that only works awaits it: `client.work(address, function).start().await?`. This ends with the error that ends the
/// worker. After SIGTERM or Ctrl-C, the functions first finish their current messages, for up to 20 s.
#[must_use = "dropping the worker stops it"]
pub struct Worker {
    consumer: Running,
    waiting: Mutex<Option<Waiting>>, // the state of its future. The lock makes it `Sync`
}

type Waiting = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

impl Worker {
    pub(crate) fn new(consumer: Arc<Consumer>) -> Self {
        Self {
            consumer: Running(consumer),
            waiting: Mutex::default(),
        }
    }

    /// Wait until the worker has ended. The result is the error that ended it.
    pub async fn wait(&self) -> Result<(), Error> {
        self.consumer.0.ended.wait().await;
        self.consumer.0.failure().map_or(Ok(()), Err)
    }

    /// Finish the running work, then stop.
    ///
    /// The worker fetches no more messages and returns the buffered ones to the group. It waits until the functions have
    /// finished their current messages, and acknowledges them. If a function itself calls this, it does not wait.
    pub async fn drain(&self) {
        self.consumer.0.clone().drain(None, None).await;
    }

    /// Stop now: cancel the functions, acknowledge the handled messages, and return all others.
    pub async fn stop(&self) {
        self.consumer.stop().await;
    }
}

impl Future for Worker {
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let consumer = &self.consumer.0;
        let mut waiting = self.waiting.lock().unwrap();
        waiting
            .get_or_insert_with(|| Box::pin(consumer.clone().run_until_signal()))
            .as_mut()
            .poll(context)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let consumer = &self.consumer.0;
        let has_worked = consumer
            .workers
            .as_ref()
            .is_none_or(|workers| workers.has_worked.load(Ordering::Relaxed));
        if !has_worked && !consumer.is_stopping.happened() && consumer.started.elapsed() < AT_ONCE {
            // `must_use` does not warn for `let _ = client.work(...).start()`.
            let address = public_address(consumer.mail_address());
            report(&format!(
                "the worker of {address} was dropped at once, so it has stopped: use `let _worker = ...`"
            ));
        }
    }
}

impl Consumer {
    /// Wait until the consumer has ended. A container stops a program with SIGTERM.
    async fn run_until_signal(self: Arc<Self>) -> Result<(), Error> {
        if either(self.ended.wait(), stop_signal()).await.is_none() {
            info!(
                "the worker of {} finishes its current messages",
                public_address(self.mail_address())
            );
            let draining = timeout(
                GRACE,
                self.clone().drain(None, Some(Instant::now() + GRACE)),
            );
            if !matches!(either(draining, stop_signal()).await, Some(Ok(()))) {
                self.clone().stop().await; // too slow, or a second signal
            }
        }
        self.failure().map_or(Ok(()), Err)
    }
}

/// Wait for SIGTERM or Ctrl-C. From the first poll of this future, these signals do not end the program any more.
pub async fn stop_signal() {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        if let Ok(mut termination) = signal(SignalKind::terminate()) {
            either(tokio::signal::ctrl_c(), termination.recv()).await;
            return;
        }
    }
    let _ = tokio::signal::ctrl_c().await;
}
