//! The messages that one consumer has fetched and not acknowledged yet: a state machine with explicit time.
//!
//! A message is *in flight* from the FETCH that delivered it until its acknowledgement is durable or the consumer returned
//! it to the group. It passes three states: buffered, in progress (the program handles it), handled. Without `auto_ack`,
//! it is *kept* instead of handled, until the program acknowledges it. A message of a window (window.rs) is *reported* instead of
//! handled: its acknowledgement has no reply, and waits for a confirmation (acks.rs).
//!
//! The consumer holds only messages that its workers can start soon, because other members of the group could start them
//! now. The *window* is the number of messages that the workers handle in that time, calculated from the slowest of the
//! latest messages. So slow work is fetched one by one, and fast work in batches. From the first message with a time limit or
//! a rate limit on, the window is one message for each worker. mq9/client/consumers/inflight.py explains all rules.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_nats::Subject;

use crate::leases::Lease;
use crate::message::Message;
use crate::time_limits::{TimeLimit, must_not_wait};

const SOON: Duration = Duration::from_millis(250); // a person does not notice this delay, and a fetch takes about 1 % of it
const STALLED: Duration = Duration::from_secs(1);
const DECAY: f64 = 0.8; // after a slow message, the window grows again by a quarter with each fast one
const PENDING_ACKS_MAX: usize = 2000; // of messages, except those of the current window

/// A message that goes back to the group: the fencing token of its lease, and its id.
pub(crate) type Returned = (String, i64);
/// A message that the program has handled: its id, and when it was created.
pub(crate) type Handled = (i64, SystemTime);

/// How to acknowledge a message of a window without a reply.
pub(crate) struct Report {
    pub msg_id: i64,
    pub subject: Subject,
    /// The connection that has delivered the message.
    pub generation: u64,
}

pub(crate) struct InflightMessages {
    limit: usize,
    pub workers: usize,
    pub is_unbuffered: bool, // since a message that must not wait
    pub leases: HashMap<i64, Arc<Lease>>, // of every message in flight that is not reported
    first_fences: HashMap<i64, String>, // of the messages that continue under a new lease
    buffer: VecDeque<Message>,
    started: HashMap<i64, Instant>,     // the messages in progress
    handled: BTreeMap<i64, SystemTime>, // not acknowledged yet, with their create times
    kept: HashSet<i64>,                 // the program will acknowledge these messages itself
    finished: HashMap<i64, SystemTime>, // the create times of messages; see on_ack_rejected
    acknowledged: HashSet<i64>, // since the last FETCH was sent, whose reply may still contain them
    slowest: f64, // seconds for one message; until the first one is handled, assume slow work
    waiting_since: Instant, // when the workers last kept up, or when the buffer was last empty

    reportable: HashMap<i64, Report>, // the unfinished messages of windows
    reports: Vec<Report>,             // not sent yet
    reported: HashMap<i64, (SystemTime, Arc<Lease>)>, // not confirmed yet, with their create times
}

impl InflightMessages {
    /// `limit` is the largest window, and `workers` handle messages at the same time.
    pub fn new(limit: usize, workers: usize, now: Instant) -> Self {
        Self {
            limit: limit.max(workers),
            workers,
            is_unbuffered: false,
            leases: HashMap::new(),
            first_fences: HashMap::new(),
            buffer: VecDeque::new(),
            started: HashMap::new(),
            handled: BTreeMap::new(),
            kept: HashSet::new(),
            finished: HashMap::new(),
            acknowledged: HashSet::new(),
            slowest: SOON.as_secs_f64(),
            waiting_since: now,
            reportable: HashMap::new(),
            reports: Vec::new(),
            reported: HashMap::new(),
        }
    }

    pub fn add_workers(&mut self, count: isize) {
        (self.workers, self.limit) = (
            self.workers.saturating_add_signed(count),
            self.limit.saturating_add_signed(count),
        );
    }

    /// How many messages may be buffered or in progress.
    pub fn window(&self) -> usize {
        let window = self.workers as f64 * SOON.as_secs_f64() / self.slowest; // infinite for no time
        (window as usize).max(self.workers).min(self.limit)
    }

    /// How many messages to fetch: if the consumer fetches ahead, none until half of the window is free.
    pub fn fetch_size(&self) -> usize {
        if self.handled.len() + self.kept.len() >= PENDING_ACKS_MAX {
            return 0;
        }
        let window = self.window();
        let free = window.saturating_sub(self.buffer.len() + self.started.len());
        if window == self.workers || 2 * free >= window {
            free
        } else {
            0
        }
    }

    /// The messages in flight that the broker counts too.
    pub fn count(&self) -> usize {
        self.leases.len() + self.reports.len()
    }

    pub fn is_handled(&self, id: i64) -> bool {
        self.handled.contains_key(&id)
    }

    /// Whether messages wait for an ordinary acknowledgement.
    pub fn has_handled(&self) -> bool {
        !self.handled.is_empty()
    }

    pub fn has_buffered(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// The reply to this FETCH cannot contain messages that were acknowledged before.
    pub fn on_fetch_sent(&mut self) {
        self.acknowledged.clear();
    }

    /// Buffer the new messages of a FETCH reply, and return their ids. The others continue under the new lease.
    pub fn add(&mut self, messages: Vec<Message>, lease: &Arc<Lease>, now: Instant) -> Vec<i64> {
        if self.buffer.is_empty() {
            self.waiting_since = now;
        }
        let mut added = Vec::new();
        for message in messages {
            let id = message.msg_id;
            if must_not_wait(&message) {
                (self.is_unbuffered, self.limit) = (true, self.workers);
            }
            if self.acknowledged.contains(&id) {
                continue;
            }
            self.on_unconfirmed(id); // if it is reported, that was lost
            let old = self.leases.insert(id, lease.clone());
            if let Some(old) = &old {
                old.finish(id);
                self.first_fences
                    .entry(id)
                    .or_insert_with(|| old.fence.clone());
                self.reportable.remove(&id);
            }
            if !self.handled.contains_key(&id) {
                lease.begin(id);
            }
            if self.kept.remove(&id) || old.is_none() {
                added.push(id);
                self.buffer.push_back(message);
            }
        }
        added
    }

    /// A message that `add` has got is from a window.
    pub fn on_reportable(&mut self, report: Report) {
        self.reportable.insert(report.msg_id, report);
    }

    /// The time limit of a message in flight, if it has one.
    pub fn time_limit(&self, message: &Message) -> Option<TimeLimit> {
        TimeLimit::of(
            message,
            self.leases
                .get(&message.msg_id)
                .filter(|_| self.is_unbuffered)?
                .arrived,
        )
    }

    /// Whether a message has arrived again because of its time limit, while the program still has the earlier attempt.
    pub fn is_next_attempt(&self, message: &Message, now: Instant) -> bool {
        self.started.contains_key(&message.msg_id)
            && self
                .time_limit(message)
                .is_some_and(|limit| limit.may_have_ended(now))
    }

    /// Whether the lease of a message belongs to a later attempt than this one, whose end must not change it.
    pub fn is_replaced(&self, id: i64, fence: &str) -> bool {
        self.leases
            .get(&id)
            .is_some_and(|lease| lease.fence != fence)
            && self
                .first_fences
                .get(&id)
                .is_none_or(|first| first != fence)
    }

    /// The next buffered message whose lease is valid. It is now in progress.
    pub fn next(&mut self, now: Instant) -> Option<Message> {
        while let Some(message) = self.buffer.pop_front() {
            if self
                .leases
                .get(&message.msg_id)
                .is_some_and(|lease| lease.end() > now)
            {
                self.started.insert(message.msg_id, now);
                let workers_keep_up = self.buffer.len() < 2 * self.window();
                if workers_keep_up {
                    self.waiting_since = now;
                }
                return Some(message);
            }
            self.remove(message.msg_id);
        }
        None
    }

    /// Whether buffered messages wait for workers that have not kept up for too long.
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.has_buffered() && now.saturating_duration_since(self.waiting_since) >= STALLED
    }

    /// Forget the buffered messages if they are stalled.
    pub fn stop_waiting(&mut self, now: Instant) -> Vec<Returned> {
        if !self.is_stalled(now) {
            return Vec::new();
        }
        self.slowest = self.slowest.max((now - self.waiting_since).as_secs_f64());
        self.clear_buffer()
    }

    /// The program has handled a message. Returns false if the message was lost meanwhile.
    pub fn on_handled(&mut self, (id, create_time): Handled, now: Instant) -> bool {
        self.measure(id, now);
        let Some(lease) = self.leases.get(&id) else {
            return self.reported.contains_key(&id);
        };
        lease.finish(id);
        self.kept.remove(&id);
        self.handled.insert(id, create_time);
        true
    }

    /// Records an acknowledgement without a reply. Returns false, and does nothing, if the message
    /// needs an ordinary ACK.
    pub fn report(&mut self, (id, create_time): Handled, now: Instant) -> bool {
        let Some(report) = self.reportable.remove(&id).filter(|_| !self.is_handled(id)) else {
            return false;
        };
        let Some(lease) = self.on_returned(id, now) else {
            return false;
        };
        self.reported.insert(id, (create_time, lease));
        self.reports.push(report);
        true
    }

    /// The caller sends these reports, and then calls `on_confirmed` or `on_unconfirmed` for each.
    pub fn take_reports(&mut self) -> Vec<Report> {
        take(&mut self.reports)
    }

    /// A report is durable. Returns false if the message has arrived again meanwhile.
    pub fn on_confirmed(&mut self, id: i64) -> bool {
        let is_reported = self.reported.remove(&id).is_some();
        if is_reported {
            self.on_acknowledged(id);
        }
        is_reported
    }

    /// The broker may have missed a report: the message needs an ordinary acknowledgement.
    pub fn on_unconfirmed(&mut self, id: i64) {
        if let Some((create_time, lease)) = self.reported.remove(&id) {
            self.leases.insert(id, lease);
            self.handled.insert(id, create_time);
        }
    }

    pub fn on_all_unconfirmed(&mut self) {
        for id in self.reported.keys().copied().collect::<Vec<_>>() {
            self.on_unconfirmed(id);
        }
    }

    /// The program has finished with a message, and will acknowledge it itself.
    pub fn on_kept(&mut self, id: i64, now: Instant) {
        self.measure(id, now);
        if self.leases.contains_key(&id) && !self.handled.contains_key(&id) {
            self.kept.insert(id);
        }
    }

    /// The message goes back to the group. Returns its lease, or `None` if it was lost or acknowledged before.
    pub fn on_returned(&mut self, id: i64, now: Instant) -> Option<Arc<Lease>> {
        self.measure(id, now);
        let lease = self.leases.get(&id).cloned();
        self.remove(id);
        lease
    }

    /// A worker is free again.
    fn measure(&mut self, id: i64, now: Instant) {
        if let Some(started) = self.started.remove(&id) {
            self.slowest = (now - started).as_secs_f64().max(self.slowest * DECAY);
        }
    }

    /// The messages that are handled and not acknowledged, by their leases.
    pub fn pending_acks(&self) -> Vec<(Arc<Lease>, Vec<Handled>)> {
        let mut batches: Vec<(Arc<Lease>, Vec<_>)> = Vec::new();
        for (id, create_time) in &self.handled {
            let lease = &self.leases[id];
            match batches
                .iter_mut()
                .find(|(other, _)| Arc::ptr_eq(other, lease))
            {
                Some((_, messages)) => messages.push((*id, *create_time)),
                None => batches.push((lease.clone(), vec![(*id, *create_time)])),
            }
        }
        batches
    }

    /// The acknowledgement is durable, or the broker has finally rejected it.
    pub fn on_acknowledged(&mut self, id: i64) {
        self.remove(id);
        self.acknowledged.insert(id);
    }

    /// The lease had ended, for example because the broker crashed shortly after the delivery. If the broker delivers the
    /// message again, a worker must get it, unless `is_finished`.
    pub fn on_ack_rejected(&mut self, (id, create_time): Handled, is_finished: bool) {
        self.remove(id);
        if is_finished {
            if self.finished.len() >= PENDING_ACKS_MAX {
                self.finished.clear();
            }
            self.finished.insert(id, create_time);
        }
    }

    /// Whether this consumer has handled the message before, and needs only to acknowledge it again.
    pub fn is_finished(&mut self, message: &Message) -> bool {
        self.finished.remove(&message.msg_id) == Some(message.create_time)
    }

    /// Forget a message, for example because it is lost. The broker may deliver it again.
    fn remove(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            lease.finish(id);
        }
        self.first_fences.remove(&id);
        self.started.remove(&id);
        self.kept.remove(&id);
        self.handled.remove(&id);
        self.reportable.remove(&id);
    }

    /// Another worker has the message, or will get it. Returns whether the message is in progress here.
    pub fn on_lost(&mut self, id: i64) -> bool {
        let is_in_progress = self.started.contains_key(&id);
        self.buffer.retain(|message| message.msg_id != id);
        self.remove(id);
        is_in_progress
    }

    /// Forget the buffered messages.
    pub fn clear_buffer(&mut self) -> Vec<Returned> {
        let ids = self
            .buffer
            .drain(..)
            .map(|message| message.msg_id)
            .collect();
        self.forget(ids)
    }

    /// Forget the buffered messages for which no worker is free, if messages must not wait.
    pub fn clear_surplus(&mut self) -> Vec<Returned> {
        if !self.is_unbuffered {
            return Vec::new();
        }
        let free = self
            .workers
            .saturating_sub(self.started.len())
            .min(self.buffer.len());
        let ids = self
            .buffer
            .drain(free..)
            .map(|message| message.msg_id)
            .collect();
        self.forget(ids)
    }

    /// Forget the messages that were handed out, and are neither handled nor returned.
    pub fn clear_unfinished(&mut self) -> Vec<Returned> {
        let ids = self.started.keys().chain(&self.kept).copied().collect();
        self.forget(ids)
    }

    fn forget(&mut self, ids: Vec<i64>) -> Vec<Returned> {
        let mut returned = Vec::new();
        for id in ids {
            // A message without a lease was delivered again after a failure of the broker, and acknowledged meanwhile.
            if let Some(lease) = self.leases.get(&id) {
                returned.push((lease.fence.clone(), id));
            }
            self.remove(id);
        }
        returned
    }
}
