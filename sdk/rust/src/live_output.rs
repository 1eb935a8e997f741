//! Live output: the parts that a function emits, and how the client sends them. docs/build/web.md has the rules.
//!
//! The function never waits for its parts. A request costs the broker far more than a part in it,
//! so the first part leaves at once, and those of the next `BATCH_TIME` share one request. The wait
//! ends early for a full request, a restart, a subtask and a flush. Only one request is in flight.
//!
//! The requests run on the thread of the connection, so parts also leave while the function blocks its runtime.
//!
//! Parts are a preview of the result, and must not cost the work. So if the broker rejects parts, or is not available at the
//! end of the attempt, the client drops them and logs a warning.

use std::collections::VecDeque;
use std::fmt::Display;
use std::mem::{replace, take};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use crate::errors::Error;
use crate::long_numbers;
use crate::message::Json;
use crate::questions::Question;
use crate::task_link::Link;

const PART_BYTES_MAX: usize = 64 * 1024; // as JSON; the limit of the broker
const REQUEST_PARTS_MAX: usize = 1000; // the limit of the broker
const REQUEST_BYTES_MAX: usize = 128 * 1024; // of the parts of one request; well below the maximum payload
pub(crate) const UNSENT_BYTES_MAX: usize = 1024 * 1024; // with more, the client drops the oldest parts
/// No part may wait for 100 ms, and timers are a little late.
const BATCH_TIME: Duration = Duration::from_millis(90);

/// One item of [`Task::stream`](crate::Task::stream).
///
/// | `kind` | `value` |
/// | --- | --- |
/// | "part" | what the function has emitted |
/// | "summary" | the joined text of older parts |
/// | "restart" | null: the earlier parts are void, for example because a new attempt has begun |
/// | "question" | what the task or a subtask asks; only with [`questions`](crate::ReadStream::questions) |
/// | "result" | the result of the task, or null for a file; this is the last item |
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Part {
    /// "part", "summary", "restart", "question" or "result".
    pub kind: String,
    /// The content.
    pub value: Json,
    /// The number of older parts that are not in the text of a summary.
    pub omitted: i64,
    /// The position behind this item, for [`after`](crate::ReadStream::after).
    pub cursor: String,
    /// For a question: its id and the rules for the answer.
    pub question: Option<Question>,
}

impl Part {
    /// The text that this item adds to the output; "" for other values, a restart and the result.
    pub fn text(&self) -> &str {
        self.value
            .0
            .as_str()
            .filter(|_| long_numbers::digits_of(&self.value.0).is_none())
            .filter(|_| ["part", "summary"].contains(&self.kind.as_str()))
            .unwrap_or_default()
    }
}

/// The parts of one attempt that the broker does not have yet.
#[derive(Default)]
pub(crate) struct Output {
    state: Mutex<State>,
    idle: Notify,
    batch_ended: Notify,
}

#[derive(Default)]
struct State {
    unsent: VecDeque<(Value, usize)>, // each with its size as JSON
    unsent_bytes: usize,
    taken: u64,                 // the number of parts that are sent or dropped
    first: Option<u64>,         // the parts before this number are void
    batch_end: Option<Instant>, // until then, parts wait for others
    is_restart_unsent: bool,
    is_sending: bool,
    is_flushing: bool,
    is_closed: bool,
    has_warned: bool,
}

impl State {
    /// How long the unsent parts still wait for others, if they do.
    fn batch_time_left(&self) -> Option<Duration> {
        let has_full_request =
            self.unsent.len() >= REQUEST_PARTS_MAX || self.unsent_bytes >= REQUEST_BYTES_MAX;
        let is_urgent = self.is_flushing || self.is_restart_unsent || has_full_request;
        if is_urgent || self.unsent.is_empty() {
            return None;
        }
        self.batch_end?.checked_duration_since(Instant::now())
    }

    fn take_oldest(&mut self) -> Option<Value> {
        let (part, size_bytes) = self.unsent.pop_front()?;
        self.unsent_bytes -= size_bytes;
        self.taken += 1;
        Some(part)
    }

    fn warn(&mut self, reason: impl Display) {
        if !replace(&mut self.has_warned, true) {
            warn!("parts of the live output of a task are dropped: {reason}");
        }
    }
}

impl Output {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    async fn flush(&self) {
        loop {
            let idle = self.idle.notified();
            {
                let mut state = self.state();
                state.is_flushing = state.is_sending;
                if !state.is_sending {
                    return;
                }
            }
            self.batch_ended.notify_waiters();
            idle.await;
        }
    }

    /// A subtask's question goes straight to the readers, and would overtake waiting parts.
    pub fn send_now(&self) {
        let mut state = self.state();
        if !state.unsent.is_empty() {
            state.batch_end = None;
            self.batch_ended.notify_waiters();
        }
    }

    /// Become idle if nothing is unsent, and return whether that is so. The next part then starts
    /// a new sender.
    fn become_idle(&self) -> bool {
        let mut state = self.state();
        if !state.unsent.is_empty() || state.is_restart_unsent {
            return false;
        }
        state.is_sending = false;
        self.idle.notify_waiters();
        true
    }

    async fn wait_for_more_parts(&self) {
        let batch_ended = self.batch_ended.notified();
        let time_left = self.state().batch_time_left();
        if let Some(time_left) = time_left {
            let _ = timeout(time_left, batch_ended).await;
        }
    }

    /// The attempt has ended: drop all parts.
    pub fn close(&self) {
        let mut state = self.state();
        (state.is_closed, state.is_restart_unsent, state.unsent_bytes) = (true, false, 0);
        state.unsent.clear();
    }

    /// The fields of the next request, or `None` if the attempt has ended meanwhile.
    fn next_batch(&self) -> Option<Value> {
        let mut state = self.state();
        let (number, mut parts, mut size_bytes) = (state.taken + 1, Vec::new(), 0);
        while let Some((_, size)) = state.unsent.front()
            && parts.len() < REQUEST_PARTS_MAX
            && size_bytes + size <= REQUEST_BYTES_MAX
        {
            size_bytes += size;
            parts.extend(state.take_oldest());
        }
        if !take(&mut state.is_restart_unsent) && parts.is_empty() {
            return None;
        }
        // Parts that did not fit have waited already. The part after a restart is a first one.
        let begins_batch = !parts.is_empty() && state.unsent.is_empty();
        state.batch_end = begins_batch.then(|| Instant::now() + BATCH_TIME);
        Some(json!({"number": number, "parts": parts, "first": state.first}))
    }
}

impl Link {
    /// Wait until the broker has all parts, or has not answered within the deadline of a call. It would reject them after the end
    /// of the attempt.
    pub async fn flush_output(&self) {
        let Some(limit) = self.limit else {
            return self.output.flush().await;
        };
        if timeout(limit.time_for_parts(), self.output.flush())
            .await
            .is_err()
        {
            self.output
                .state()
                .warn("the attempt is near its time limit");
        }
    }

    /// Send a part, and return its size. Any thread can call this.
    pub fn add_part(self: &Arc<Self>, part: Value) -> Result<usize, Error> {
        let size_bytes = part.to_string().len();
        if size_bytes > PART_BYTES_MAX {
            return Err(Error::new(
                "PAYLOAD_TOO_LARGE",
                format!("payload too large: {size_bytes} bytes, limit {PART_BYTES_MAX}"),
            ));
        }
        let mut state = self.output.state();
        if state.is_closed {
            return Ok(size_bytes);
        }
        state.unsent.push_back((part, size_bytes));
        state.unsent_bytes += size_bytes;
        while state.unsent_bytes > UNSENT_BYTES_MAX {
            state.take_oldest();
            state.warn("the function emits them faster than the broker takes them");
        }
        self.begin_sending(state);
        Ok(size_bytes)
    }

    /// Make all earlier parts void. Any thread can call this.
    pub fn restart_output(self: &Arc<Self>) {
        let mut state = self.output.state();
        if !state.is_closed {
            while state.take_oldest().is_some() {}
            (state.first, state.is_restart_unsent) = (Some(state.taken + 1), true);
            self.begin_sending(state);
        }
    }

    fn begin_sending(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.batch_time_left().is_none() {
            self.output.batch_ended.notify_waiters();
        }
        let was_sending = replace(&mut state.is_sending, true);
        drop(state); // a runtime that has ended drops the sender at once
        if !was_sending {
            self.client().core.connection.runtime().spawn(
                Sender {
                    link: self.clone(),
                    is_done: false,
                }
                .send_all(),
            );
        }
    }
}

/// Sends parts in their order, until none is left.
struct Sender {
    link: Arc<Link>,
    is_done: bool,
}

impl Sender {
    async fn send_all(mut self) {
        while !self.link.output.become_idle() {
            if let Some(fields) = self.next_request().await {
                self.send(fields).await;
            }
        }
        self.is_done = true;
    }

    async fn next_request(&self) -> Option<Value> {
        if self.link.consumer.options.batch_output != Some(false) {
            self.link.output.wait_for_more_parts().await;
        }
        self.link.output.next_batch()
    }

    /// Send one request. Repeat it while the function runs and no broker is available: the broker ignores known numbers.
    async fn send(&self, mut fields: Value) {
        let Link {
            consumer,
            output,
            task,
            ..
        } = &*self.link;
        while let Some(lease) = self.link.lease().filter(|_| !output.state().is_closed) {
            fields["fence"] = lease.fence.as_str().into();
            match consumer
                .client
                .call("TASK.EMIT", &[&lease.mail_address, task], fields.clone())
                .await
            {
                Ok(_) => return,
                Err(Error::Canceled(_) | Error::DeliveryLost(_) | Error::TaskEnded(_)) => break,
                Err(failure) if !failure.is_unavailable() => return output.state().warn(failure), // later parts may pass
                Err(failure) if output.state().is_flushing => {
                    output.state().warn(failure);
                    break;
                }
                Err(_) => {}
            }
        }
        output.close();
    }
}

impl Drop for Sender {
    /// If the connection closes, its runtime drops the sender. Then no call may wait for it.
    fn drop(&mut self) {
        if !self.is_done {
            self.link.output.close();
            self.link.output.become_idle();
        }
    }
}
