//! The time limit of an attempt. docs/build/tasks.md has the rules.
//!
//! The broker enforces the limit, and names it in a header of the message. The client counts it from the arrival of the
//! message. workers.rs stops the function at the limit, and reports nothing for it. inflight.rs fetches only for free workers
//! once it has seen a limit, because time in the buffer would count too.

use std::future::pending;
use std::time::{Duration, Instant};

use tokio::time::sleep_until;

use crate::errors::Error;
use crate::message::Message;
use crate::wire::header;

pub(crate) const ATTEMPT_TIMEOUT: &str = "mq9-attempt-timeout";
const RATE_LIMIT: &str = "mq9-rate-limit";
const EARLIER: Duration = Duration::from_secs(1); // the broker counts from the delivery, so its limit can end this much earlier

/// How long one attempt may take.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    length: Duration,
    end: Instant,
}

impl TimeLimit {
    /// The limit of a message that has arrived at this time, if it has one.
    pub fn of(message: &Message, arrived: Instant) -> Option<Self> {
        let length = length_of(message)?;
        Some(Self {
            length,
            end: arrived.checked_add(length)?,
        })
    }

    pub fn has_ended(&self) -> bool {
        Instant::now() >= self.end
    }

    /// How long the result may wait for the live output. The other half of the remaining time is reserved for the result.
    pub fn time_for_parts(&self) -> Duration {
        self.end.saturating_duration_since(Instant::now()) / 2
    }

    /// Whether the broker may have begun the next attempt.
    pub fn may_have_ended(&self, now: Instant) -> bool {
        now + EARLIER >= self.end
    }

    /// Why the function is stopped.
    pub fn error(&self) -> Error {
        Error::new(
            "DELIVERY_LOST",
            format!(
                "the attempt took longer than {} s",
                self.length.as_secs_f64()
            ),
        )
    }
}

/// Wait until the limit ends; without one, for ever.
pub(crate) async fn wait_for_end(limit: Option<TimeLimit>) {
    match limit {
        Some(limit) => sleep_until(limit.end.into()).await,
        None => pending().await,
    }
}

/// Whether a message has a time limit, or a rate limit: messages that collect in a buffer would start together.
pub(crate) fn must_not_wait(message: &Message) -> bool {
    length_of(message).is_some() || header(&message.headers, RATE_LIMIT).is_some()
}

/// A message that an earlier release has stored can have any text in this header.
fn length_of(message: &Message) -> Option<Duration> {
    let seconds = header(&message.headers, ATTEMPT_TIMEOUT)?
        .trim()
        .parse()
        .ok()?;
    Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|length| !length.is_zero())
}
