//! For how long the requests of a client go on while the broker is away.
//!
//! A function never gets an outage as the outcome of a durable call. It could take the error for the
//! failure of a subtask that has succeeded, and do the same work in another way.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use crate::client::Client;
use crate::errors::Error;
use crate::health::ConnectionState;
use crate::task_link::{Link, Stopped};

/// After the limit of a call, a request has this time for its reply. So a limit of zero asks once,
/// and the client can notice a slow link.
pub(crate) const GRACE: Duration = Duration::from_millis(1500);

/// Why the broker has last refused a request that is still being repeated.
pub(crate) type Refusal = Arc<Mutex<Option<Error>>>;

#[derive(Clone)]
pub(crate) enum Patience {
    /// Each request has the timeout of the client.
    Usual,
    /// The requests also end soon after this limit of their call.
    Until(Instant),
    /// The requests are repeated for as long as this function runs.
    OfRun(Weak<Link>),
    /// A FETCH is repeated while the broker is silent. A late reply can lease a message, which the
    /// client must return.
    UntilReply(Refusal),
}

impl Patience {
    /// The time for a request that usually has this one.
    pub fn limit(&self, usual: Duration) -> Duration {
        match self {
            Self::Until(end) => usual.min(time_until(Some(*end)).saturating_add(GRACE)),
            _ => usual,
        }
    }

    /// Takes an error after which the request is sent again.
    pub fn on_refused(&self, failure: &Error) {
        if let Self::UntilReply(refusal) = self {
            *refusal.lock().unwrap() = Some(failure.clone());
        }
    }

    /// Takes the error with which a request has ended. Returns whether it gets a new deadline.
    pub fn waits_out(&self, failure: &Error) -> bool {
        match self {
            Self::Usual | Self::Until(_) => false,
            Self::UntilReply(_) => matches!(failure, Error::Timeout(_)),
            Self::OfRun(link) => {
                let Some(link) = link.upgrade().filter(|link| link.is_running()) else {
                    return false;
                };
                if matches!(failure, Error::Canceled(_)) {
                    link.stop(Stopped::Canceled(failure.clone())); // No reply can ever come.
                }
                failure.is_unavailable()
            }
        }
    }
}

/// The first and the last time that a waiting call has failed at its limit, in the latest outage.
///
/// The state of the connection does not show that a broker refuses requests, or loses each new link.
#[derive(Default)]
pub(crate) struct Outage(Mutex<Option<(Instant, Instant)>>);

impl Outage {
    /// Takes the failure of a call with this start, and returns the age of the outage. That has
    /// ended if no call has failed in the `gap` before the start.
    fn on_failure(&self, start: Instant, gap: Duration) -> Duration {
        let (mut failures, now) = (self.0.lock().unwrap(), Instant::now());
        let first = match *failures {
            Some((first, last)) if start.saturating_duration_since(last) < gap => first,
            _ => now,
        };
        *failures = Some((first, now));
        now - first + GRACE
    }
}

/// The end of a call that begins now, or `None` without a limit.
pub(crate) fn end_after(limit: Option<Duration>) -> Option<Instant> {
    Instant::now().checked_add(limit?)
}

pub(crate) fn time_until(end: Option<Instant>) -> Duration {
    end.map_or(Duration::MAX, |end| {
        end.saturating_duration_since(Instant::now())
    })
}

impl Client {
    pub(crate) fn with_patience(&self, patience: Patience) -> Self {
        Self {
            patience,
            ..self.clone()
        }
    }

    /// The client for a call with this end. In a run, only the broker can say that a child is late.
    pub(crate) fn until(&self, end: Option<Instant>) -> Self {
        match (&self.patience, end) {
            (Patience::Usual, Some(end)) => self.with_patience(Patience::Until(end)),
            _ => self.clone(),
        }
    }

    /// The error of a waiting call with this start, which ends with this failure. Programs poll until
    /// they get no `Timeout`, and must outlast an outage that is shorter than the client's deadline.
    pub(crate) fn error_at_limit(&self, failure: Error, start: Instant) -> Error {
        if !failure.is_unavailable() || matches!(self.patience, Patience::OfRun(_)) {
            return failure;
        }
        let (age, health) = (
            self.core.outage.on_failure(start, self.timeout),
            self.health(),
        );
        let is_link_gone = match health.state {
            ConnectionState::Connected => false,
            ConnectionState::Reconnecting => {
                health.since.elapsed().unwrap_or_default() >= self.timeout
            }
            ConnectionState::Closed => true,
        };
        if is_link_gone || age >= self.timeout || matches!(failure, Error::Timeout(_)) {
            return failure;
        }
        Error::new("TIMEOUT", failure.text())
    }

    /// The inverse of `until`, for a file that outlives the call.
    pub(crate) fn without_end(&self) -> Self {
        match self.patience {
            Patience::Until(_) => self.with_patience(Patience::Usual),
            _ => self.clone(),
        }
    }
}

impl Link {
    /// The client for the requests of the function that need no fencing token.
    pub fn patient_client(self: &Arc<Self>) -> Client {
        let patience = Patience::OfRun(Arc::downgrade(self));
        self.client().with_patience(patience)
    }
}
