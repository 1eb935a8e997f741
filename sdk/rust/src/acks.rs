//! Acknowledges the handled messages of a consumer, in batches.
//!
//! The messages that are handled within a few milliseconds share a request and an fsync. While the broker is not available,
//! the acknowledgements wait, and the consumer stops fetching when too many of them wait (`inflight`).
//!
//! A message of a window has a subject of its own for this, so its acknowledgement is sent at once, and has no reply: a *report*.
//! One ordinary ACK *confirms* many reports. If that fails, the messages get ordinary acknowledgements.
//!
//! This runs on the thread of the connection. Otherwise a window would get the handled messages again and again while the
//! program blocks its runtime.

use std::collections::HashMap;
use std::mem::take;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tracing::warn;

use crate::client::Client;
use crate::consumer::Consumer;
use crate::errors::Error;
use crate::inflight::Handled;
use crate::leases::Lease;
use crate::logs::caution;
use crate::options::AckOptions;
use crate::retry::{Backoff, Event, all, in_order};

const DELAY: Duration = Duration::from_millis(10);
const CONFIRM_AFTER: Duration = Duration::from_millis(500);
const UNCONFIRMED_MAX: usize = 200;

type Acknowledged = Result<bool, Error>;

pub(crate) struct AckSender {
    pub has_work: Event,
    pub has_reports: Event,
    is_finishing: Event,
    ended: Event,
    waiters: Mutex<HashMap<i64, Vec<oneshot::Sender<Acknowledged>>>>, // by message
    unanswered: Mutex<Vec<(Arc<Lease>, Vec<Handled>)>>, // the broker recognizes only the same batch again
}

impl AckSender {
    pub fn new() -> Self {
        Self {
            has_work: Event::new(),
            has_reports: Event::new(),
            is_finishing: Event::new(),
            ended: Event::new(),
            waiters: Mutex::default(),
            unanswered: Mutex::default(),
        }
    }

    /// The result of the acknowledgement of a message that is handled now. It is closed if the consumer has ended.
    pub fn result_of(
        &self,
        msg_id: i64,
        consumer_ended: &Event,
    ) -> oneshot::Receiver<Acknowledged> {
        let (sender, receiver) = oneshot::channel();
        let mut waiters = self.waiters.lock().unwrap();
        if !consumer_ended.happened() {
            waiters.entry(msg_id).or_default().push(sender);
        }
        receiver
    }

    /// The consumer has ended: wake everyone who waits for an acknowledgement.
    pub fn on_ended(&self) {
        self.waiters.lock().unwrap().clear();
    }
}

impl Consumer {
    /// Send acknowledgements until `finish_acks` is called.
    pub async fn send_acks(self: Arc<Self>) {
        if self
            .client
            .core
            .connection
            .run(self.clone().send_all())
            .await
            .is_none()
        {
            // The connection has ended. Those who wait for an acknowledgement must get this error.
            self.state().inflight.on_all_unconfirmed();
            self.acks.has_work.set();
            self.clone().send_all().await;
        }
        self.acks.ended.set();
    }

    async fn send_all(self: Arc<Self>) {
        let jobs: Vec<Pin<Box<dyn Future<Output = ()> + Send>>> =
            vec![Box::pin(self.send_batches()), Box::pin(self.send_reports())];
        in_order(jobs).await;
    }

    async fn send_batches(self: &Arc<Self>) {
        let (acks, mut pauses) = (&self.acks, Backoff::new());
        while !acks.is_finishing.happened() {
            acks.has_work.wait().await;
            acks.is_finishing.wait_for(DELAY).await;
            acks.has_work.clear();
            while !acks.is_finishing.happened() {
                match self.send_batch(&self.client).await {
                    Ok(0) => break,
                    Ok(_) => pauses = Backoff::new(),
                    Err(failure) => {
                        warn!("cannot acknowledge messages: {failure}; retrying");
                        acks.is_finishing
                            .wait_for(pauses.next(rand::random()))
                            .await;
                    }
                }
            }
        }
    }

    async fn send_reports(&self) {
        let (acks, mut unconfirmed, mut since) = (&self.acks, Vec::new(), Instant::now());
        loop {
            acks.has_reports.clear();
            let is_last = acks.is_finishing.happened();
            if unconfirmed.is_empty() {
                since = Instant::now();
            }
            let reports = self.state().inflight.take_reports();
            for report in reports {
                unconfirmed.push((report.msg_id, report.generation));
                self.client.core.connection.notify(report.subject).await;
            }
            if is_last || unconfirmed.len() >= UNCONFIRMED_MAX || since.elapsed() >= CONFIRM_AFTER {
                self.confirm(take(&mut unconfirmed)).await;
            }
            if is_last {
                return;
            }
            let time = if unconfirmed.is_empty() {
                Duration::MAX
            } else {
                CONFIRM_AFTER.saturating_sub(since.elapsed())
            };
            acks.has_reports.wait_for(time).await;
        }
    }

    /// Wait until reports are durable. Each is a message, and the connection that has delivered it.
    async fn confirm(&self, reports: Vec<(i64, u64)>) {
        // A broker that was restarted replies too, but knows nothing of these deliveries.
        let is_same_connection = || {
            reports
                .iter()
                .all(|(_, generation)| *generation == self.client.core.connection.generation())
        };
        let ids: Vec<i64> = reports.iter().map(|(msg_id, _)| *msg_id).collect();
        let acknowledging = self.client.acknowledge(
            self.mail_address(),
            &self.group_name,
            ids.clone(),
            AckOptions::default(),
        );
        let is_confirmed =
            is_same_connection() && acknowledging.await.is_ok() && is_same_connection();
        let mut state = self.state();
        for msg_id in ids {
            if !is_confirmed {
                state.inflight.on_unconfirmed(msg_id);
                self.acks.has_work.set();
            } else if state.inflight.on_confirmed(msg_id) {
                for waiter in self
                    .acks
                    .waiters
                    .lock()
                    .unwrap()
                    .remove(&msg_id)
                    .unwrap_or_default()
                {
                    let _ = waiter.send(Ok(true));
                }
            }
        }
    }

    /// Acknowledge what is handled. If the broker does not respond, it delivers these messages again.
    pub async fn finish_acks(self: &Arc<Self>) {
        self.acks.is_finishing.set();
        self.acks.has_work.set();
        self.acks.has_reports.set();
        self.acks.ended.wait_for(self.client.timeout).await; // two acknowledgements of one message would look like a lost message
        while self.acks.ended.happened() {
            match self.send_batch(&self.client).await {
                Ok(0) => return,
                Ok(_) => {}
                Err(_) => break,
            }
        }
        caution("the last acknowledgements have no reply, so messages may come again");
    }

    /// Acknowledge what is handled, and return the number of its leases. Returns an error if a retry may help.
    async fn send_batch(self: &Arc<Self>, client: &Client) -> Result<usize, Error> {
        let unanswered = take(&mut *self.acks.unanswered.lock().unwrap());
        let batches = if unanswered.is_empty() {
            self.state().inflight.pending_acks()
        } else {
            unanswered
        };
        let count = batches.len();
        // Requests that the broker receives together share an fsync.
        let results = all(batches.into_iter().map(|(lease, messages)| {
            let (consumer, client) = (self.clone(), client.clone());
            async move { consumer.send_ack(&client, &lease, &messages).await }
        }));
        let results = results.await;
        self.has_capacity.set();
        results
            .into_iter()
            .collect::<Result<(), _>>()
            .map(|()| count)
    }

    /// Acknowledge messages of one lease. Returns an error if a retry may help.
    async fn send_ack(
        &self,
        client: &Client,
        lease: &Arc<Lease>,
        messages: &[Handled],
    ) -> Result<(), Error> {
        let ids = messages.iter().map(|(msg_id, _)| *msg_id).collect();
        let options = AckOptions {
            fence: Some(lease.fence.clone()),
            ..Default::default()
        };
        let result = client
            .acknowledge(&lease.mail_address, &lease.group_name, ids, options)
            .await;
        let is_lost = matches!(result, Err(Error::DeliveryLost(_)));
        if is_lost && messages.len() > 1 {
            for message in messages {
                Box::pin(self.send_ack(client, lease, &[*message])).await?; // some of them may still be leased
            }
            return Ok(());
        }
        if let Err(failure) = &result
            && failure.is_retryable()
        {
            self.acks
                .unanswered
                .lock()
                .unwrap()
                .push((lease.clone(), messages.to_vec()));
            return result;
        }
        let mut state = self.state();
        for message in messages {
            if is_lost
                && state
                    .inflight
                    .leases
                    .get(&message.0)
                    .is_some_and(|other| other.fence != lease.fence)
            {
                continue; // it has arrived again, and the next batch acknowledges it under its new lease
            }
            let waiters = self
                .acks
                .waiters
                .lock()
                .unwrap()
                .remove(&message.0)
                .unwrap_or_default();
            if is_lost {
                state.inflight.on_ack_rejected(*message, waiters.is_empty());
            } else {
                state.inflight.on_acknowledged(message.0);
            }
            for waiter in waiters {
                let _ = waiter.send(if is_lost {
                    Ok(false)
                } else {
                    result.clone().map(|()| true)
                });
            }
        }
        Ok(())
    }
}
