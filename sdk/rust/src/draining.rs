//! Decides before each step whether a draining worker continues its task, or hands it over.
//!
//! A step that the end of the worker interrupts runs twice, so the task goes to a successor as soon
//! as there is one. Without a successor it would stay half done, so the worker continues while the
//! next step can be expected to end in time.

use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use crate::run::Run;

/// For how long a worker begins steps if nothing limits its draining.
const UNLIMITED: Duration = Duration::from_secs(30);
/// A long step says little about one with another name, so it counts only up to this time.
const OTHER_STEP_MAX: Duration = Duration::from_secs(10);
/// The time that is reserved for storing the result of a step.
const RESERVE: Duration = Duration::from_secs(1);

/// When a draining worker cancels its functions.
#[derive(Default)]
pub(crate) struct DrainDeadline {
    started: OnceLock<Instant>,
    earliest: Mutex<Option<Instant>>,
}

impl DrainDeadline {
    /// Draining begins, with or without a deadline. The earliest one counts.
    pub fn begin(&self, deadline: Option<Instant>) {
        self.started.get_or_init(Instant::now);
        let mut earliest = self.earliest.lock().unwrap();
        *earliest = earliest.iter().copied().chain(deadline).min();
    }

    pub fn earliest(&self) -> Option<Instant> {
        *self.earliest.lock().unwrap()
    }

    fn time_left(&self) -> Duration {
        let unlimited = *self.started.get_or_init(Instant::now) + UNLIMITED;
        self.earliest()
            .unwrap_or(unlimited)
            .saturating_duration_since(Instant::now())
    }
}

/// The longest step that a run has executed.
#[derive(Default)]
pub(crate) struct LongestStep {
    duration: Duration,
    name: String,
}

impl LongestStep {
    pub fn on_executed(&mut self, name: &str, duration: Duration) {
        if duration > self.duration {
            *self = Self {
                duration,
                name: name.into(),
            };
        }
    }

    fn expected_duration(&self, name: &str) -> Duration {
        if name == self.name {
            self.duration
        } else {
            self.duration.min(OTHER_STEP_MAX)
        }
    }
}

impl Run {
    /// Whether the task must leave this worker before a try of this step begins.
    pub async fn must_hand_over(&self, step_name: &str) -> bool {
        let consumer = &self.link.consumer;
        if self.is_dry || !consumer.is_stopping.happened() {
            return false;
        }
        let needed = self.state().longest_step.expected_duration(step_name) + RESERVE;
        let lacks_time = || consumer.drain_deadline.time_left() < needed;
        if self.state().is_released || lacks_time() {
            return true;
        }
        // If the broker does not reply, assume a successor: a hand-over repeats no step.
        let queue = Box::pin(self.link.read_queue()).await;
        let is_alone = queue.is_ok_and(|queue| queue["successor"] == false);
        !is_alone || lacks_time()
    }
}
