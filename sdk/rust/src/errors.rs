//! The errors of the client.

use std::time::{Duration, SystemTime};
use std::{error, fmt};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::routing::{NO_AGENT, RoutingCandidate};
use crate::wire::{milliseconds, text, time_ms, unix_ms};

/// Any error of the program.
pub(crate) type Failure = Box<dyn error::Error + Send + Sync>;

/// An error of the broker or the client.
///
/// A call that the program cancels, by dropping its future, returns nothing. It changes nothing in the client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The request is wrong; the same request fails again. With the code `NO_KEY`, the client lacks a key for a sealed
    /// message, and has sent nothing. With `NOT_SEALED`, it does not accept a sealed message or value.
    Request(Details),
    /// The mailbox, message, task, agent, schedule or webhook does not exist, or it has expired.
    NotFound(Details),
    /// A mailbox with this name exists.
    AlreadyExists(Details),
    /// The client has no permission for this request. With the code `POLICY_VIOLATION`, the content policy rejects the content.
    /// With a [`retry_after`](Self::retry_after), the client has exceeded a rate limit.
    Forbidden(Details),
    /// The lease of the message has ended. Another worker has the message, or will get it.
    DeliveryLost(Details),
    /// The task has ended, for example because its caller has canceled it. It never changes again.
    TaskEnded(Details),
    /// The task has newer events than the request expects.
    TaskChanged(Details),
    /// A limit is reached, or a disk is full. The client does not retry, because only the program knows how long to wait.
    Capacity(Details),
    /// No broker could reply before the deadline, or no broker has subscribed to the request.
    Unavailable(Details),
    /// The client sent the request and got no reply before the deadline. The broker may have executed it.
    Timeout(Details),
    /// The client has canceled the call: it was closed, or it has stopped reconnecting. A retry cannot succeed.
    Canceled(Details),
    /// The store of the broker failed.
    Storage(Details),
    /// The broker has a defect.
    Internal(Details),
    /// The task has ended without a result.
    ///
    /// The function of a worker can return this error too: the task then ends at once, and is not tried again. With the
    /// state "rejected", another agent may get the task.
    TaskFailed {
        /// Why the task has failed.
        reason: String,
        /// "failed", "rejected" or "canceled".
        state: String,
    },
    /// The function of a worker cannot work now: [`retry_later`](Self::retry_later) and [`retry_at`](Self::retry_at).
    RetryLater(Later),
    /// The function of a step has returned an error of another type, has panicked, or has reached its time limit. If the function
    /// handles this error, a replay gets it too. If it ends the attempt, the next one tries the step again.
    StepFailed(Details),
    /// The time of [`RunningTask::timeout`](crate::RunningTask::timeout) is over.
    Expired(Details),
}

/// When a function wants to run again, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Later {
    pub(crate) pause: Duration,
    pub(crate) at: Option<SystemTime>, // if the function has named a time, `pause` is only for the log
    pub(crate) reason: String,
    /// The time to the earliest deadline of the timeouts that this error has left. It does not
    /// replace `pause`, because a run recognizes the error of a step by its text.
    pub(crate) pause_max: Option<Duration>,
}

impl Later {
    /// The deferral that ends by the deadline of each timeout that it has left.
    pub(crate) fn within_timeouts(mut self) -> Self {
        if let Some(pause_max) = self.pause_max.filter(|limit| *limit < self.pause) {
            (self.pause, self.at) = (pause_max, None);
        }
        self
    }
}

/// The code and the text of an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Details {
    code: String,
    text: String,
    /// The connection ended before the response arrived. The broker may have executed the request.
    is_response_lost: bool,
    candidates: Option<Box<Value>>, // as JSON, because `f64` is not `Eq`
    retry_after_ms: Option<u64>,
    step_error: Option<Box<Value>>, // what the function of a typed step has returned
    /// Whether this is the error of the last try of a typed step. Such an error ends a task as
    /// `TaskFailed` does.
    is_last_try: bool,
}

impl Details {
    fn new(code: &str, text: impl Into<String>) -> Self {
        Self {
            code: code.into(),
            text: text.into(),
            is_response_lost: false,
            candidates: None,
            retry_after_ms: None,
            step_error: None,
            is_last_try: false,
        }
    }

    /// The inverse of `Error::with_fields`.
    fn fields(&self) -> Value {
        let fields = [
            ("candidates", self.candidates.as_deref().cloned()),
            ("retry_after_ms", self.retry_after_ms.map(Value::from)),
            ("step_error", self.step_error.as_deref().cloned()),
            ("is_last_try", self.is_last_try.then_some(true.into())),
        ];
        let present = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)));
        Value::from_iter(present)
    }
}

/// The details in a reference to an error, mutable or not.
macro_rules! details_of {
    ($error:expr) => {
        match $error {
            Error::Request(details)
            | Error::NotFound(details)
            | Error::AlreadyExists(details)
            | Error::Forbidden(details)
            | Error::DeliveryLost(details)
            | Error::TaskEnded(details)
            | Error::TaskChanged(details)
            | Error::Capacity(details)
            | Error::Unavailable(details)
            | Error::Timeout(details)
            | Error::Canceled(details)
            | Error::Storage(details)
            | Error::StepFailed(details)
            | Error::Expired(details)
            | Error::Internal(details) => Some(details),
            Error::TaskFailed { .. } | Error::RetryLater(_) => None,
        }
    };
}

impl Error {
    /// The final failure of a task, for the function of a worker.
    pub fn task_failed(reason: impl Into<String>) -> Self {
        Self::TaskFailed {
            reason: reason.into(),
            state: "failed".into(),
        }
    }

    /// The function of a worker cannot work now, for example because another service is not available.
    ///
    /// The group gets the message again after the pause, which is at most a year. This does not count as an attempt, so it can
    /// last for days. The caller sees the reason.
    ///
    /// A failed step after which another call has succeeded runs again only if the reason contains
    /// its `error.to_string()`.
    pub fn retry_later(pause: Duration, reason: impl Into<String>) -> Self {
        Self::RetryLater(Later {
            pause,
            at: None,
            reason: reason.into(),
            pause_max: None,
        })
    }

    /// Asks for a retry at a point in time, for example when a quota begins again. A time in the
    /// past means now.
    pub fn retry_at(time: SystemTime, reason: impl Into<String>) -> Self {
        let pause = time.duration_since(SystemTime::now()).unwrap_or_default();
        Self::RetryLater(Later {
            pause,
            at: Some(time),
            reason: reason.into(),
            pause_max: None,
        })
    }

    /// The stable code, for example `MAILBOX_NOT_FOUND`.
    pub fn code(&self) -> &str {
        match self {
            Self::RetryLater(_) => "RETRY_LATER",
            _ => self
                .details()
                .map_or("TASK_FAILED", |details| &details.code),
        }
    }

    /// For `NO_AGENT`: the nearest agents that this client may find, and why each was passed over.
    pub fn candidates(&self) -> Vec<RoutingCandidate> {
        let candidates = self
            .details()
            .and_then(|details| details.candidates.as_deref());
        candidates
            .and_then(|list| Vec::deserialize(list).ok())
            .unwrap_or_default()
    }

    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Capacity(_)) || self.is_unavailable() || self.is_rate_limited()
    }

    /// Whether a rate limit has refused the request. The error is then `Forbidden`, or
    /// `Capacity` for the upload of a file.
    pub fn is_rate_limited(&self) -> bool {
        self.retry_after().is_some()
    }

    /// For a rate limit: the time after which the same request may succeed.
    pub fn retry_after(&self) -> Option<Duration> {
        self.details()?.retry_after_ms.map(Duration::from_millis)
    }

    /// Whether no further try or attempt follows this error.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, Self::TaskFailed { .. })
            || self.details().is_some_and(|details| details.is_last_try)
    }

    /// What the function of a typed step has returned.
    pub(crate) fn step_error(&self) -> Option<&Value> {
        self.details()?.step_error.as_deref()
    }

    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Timeout(_))
    }

    pub(crate) fn is_policy_violation(&self) -> bool {
        self.code() == "POLICY_VIOLATION"
    }

    pub(crate) fn is_response_lost(&self) -> bool {
        self.details()
            .is_some_and(|details| details.is_response_lost)
    }

    pub(crate) fn text(&self) -> &str {
        match self {
            Self::TaskFailed { reason, .. } => reason,
            Self::RetryLater(later) => &later.reason,
            _ => self.details().map_or("", |details| &details.text),
        }
    }

    fn details(&self) -> Option<&Details> {
        details_of!(self)
    }

    /// The error for a code of the broker. An unknown code, for example of a newer broker, is a `Request`.
    pub(crate) fn new(code: &str, text: impl Into<String>) -> Self {
        let kind = match code {
            "MAILBOX_NOT_FOUND" | "MESSAGE_NOT_FOUND" | "AGENT_NOT_FOUND" | "GROUP_NOT_FOUND"
            | "TASK_NOT_FOUND" | "TASK_EVICTED" | "OBJECT_NOT_FOUND" | "NO_AGENT"
            | "SCHEDULE_NOT_FOUND" | "WEBHOOK_NOT_FOUND" => Self::NotFound,
            "MAILBOX_EXISTS" => Self::AlreadyExists,
            "FORBIDDEN" | "POLICY_VIOLATION" => Self::Forbidden,
            "DELIVERY_LOST" => Self::DeliveryLost,
            "TASK_ENDED" => Self::TaskEnded,
            "TASK_CHANGED" => Self::TaskChanged,
            "MAILBOX_FULL" | "LIMIT_EXCEEDED" | "STORAGE_FULL" => Self::Capacity,
            "UNAVAILABLE" => Self::Unavailable,
            "TIMEOUT" => Self::Timeout,
            "STORAGE_FAILED" | "DATA_DAMAGED" => Self::Storage,
            "TIMEOUT_EXPIRED" => Self::Expired,
            "INTERNAL" => Self::Internal,
            _ => Self::Request,
        };
        kind(Details::new(code, text))
    }

    pub(crate) fn invalid_request(reason: impl fmt::Display) -> Self {
        Self::new("INVALID_REQUEST", format!("invalid request: {reason}"))
    }

    pub(crate) fn step_failed(text: impl Into<String>) -> Self {
        Self::StepFailed(Details::new("STEP_FAILED", text))
    }

    /// The error of a typed step, with its JSON if it has one.
    pub(crate) fn typed_step_failed(error: &impl fmt::Display, stored: Option<Value>) -> Self {
        Self::StepFailed(Details {
            step_error: stored.map(Box::new),
            ..Details::new("STEP_FAILED", error.to_string())
        })
    }

    /// The error of a step whose last try has ended with this one: `TaskFailed`, unless that would
    /// lose the error of a typed step.
    pub(crate) fn after_last_try(self, reason: String) -> Self {
        match self {
            Self::StepFailed(details) if details.step_error.is_some() => {
                Self::StepFailed(Details {
                    text: reason,
                    is_last_try: true,
                    ..details
                })
            }
            _ => Self::task_failed(reason),
        }
    }

    pub(crate) fn expired(name: &str) -> Self {
        Self::new(
            "TIMEOUT_EXPIRED",
            format!("the timeout {name:?} has expired"),
        )
    }

    pub(crate) fn no_key(reason: impl fmt::Display) -> Self {
        Self::new("NO_KEY", format!("no key: {reason}"))
    }

    pub(crate) fn not_sealed(reason: impl fmt::Display) -> Self {
        Self::new("NOT_SEALED", format!("not accepted as sealed: {reason}"))
    }

    pub(crate) fn unavailable(reason: impl fmt::Display) -> Self {
        Self::new("UNAVAILABLE", format!("unavailable: {reason}"))
    }

    pub(crate) fn response_lost() -> Self {
        let text = "unavailable: the connection broke";
        Self::Unavailable(Details {
            is_response_lost: true,
            ..Details::new("UNAVAILABLE", text)
        })
    }

    pub(crate) fn canceled(reason: impl fmt::Display) -> Self {
        let text = format!("unavailable: {reason}");
        Self::Canceled(Details::new("UNAVAILABLE", text))
    }

    /// The field `exception` of a row.
    pub(crate) fn stored(&self) -> Value {
        let fields = match self {
            Self::TaskFailed { state, .. } => json!({"state": state}),
            Self::RetryLater(later) => {
                json!({"delay_ms": milliseconds(later.pause), "at_ms": later.at.map(unix_ms)})
            }
            _ => self.details().map_or(json!({}), Details::fields),
        };
        json!({"type": if matches!(self, Self::Canceled(_)) { "CANCELED" } else { self.code() }, "message": self.text(), "fields": fields})
    }

    /// The error in the value of a row.
    pub(crate) fn restored(value: &Value) -> Option<Self> {
        let Some(stored) = value.get("exception") else {
            let reason = text(value.get("reason")?);
            if value["id"] == "" {
                return Some(Self::new(NO_AGENT, reason).with_fields(value));
            }
            return Some(Self::TaskFailed {
                reason,
                state: text(&value["state"]),
            });
        };
        let (reason, fields) = (text(&stored["message"]), &stored["fields"]);
        Some(match stored["type"].as_str().unwrap_or_default() {
            "TASK_FAILED" => Self::TaskFailed {
                reason,
                state: text(&fields["state"]),
            },
            "RETRY_LATER" => {
                let pause = Duration::from_millis(fields["delay_ms"].as_u64().unwrap_or_default());
                Self::RetryLater(Later {
                    pause,
                    at: fields["at_ms"]
                        .is_number()
                        .then(|| time_ms(&fields["at_ms"])),
                    reason,
                    pause_max: None,
                })
            }
            "STEP_FAILED" => Self::step_failed(reason).with_fields(fields),
            "CANCELED" => Self::Canceled(Details::new("UNAVAILABLE", reason)),
            code => Self::new(code, reason).with_fields(fields),
        })
    }

    /// Returns the same error with the further fields of a reply or a row.
    pub(crate) fn with_fields(mut self, fields: &Value) -> Self {
        if let Some(details) = details_of!(&mut self) {
            details.candidates = fields.get("candidates").cloned().map(Box::new);
            details.retry_after_ms = fields["retry_after_ms"].as_u64().filter(|time| *time > 0);
            details.step_error = fields.get("step_error").cloned().map(Box::new);
            details.is_last_try = fields["is_last_try"] == true;
        }
        self
    }

    /// Returns the same error with more information. The reasons of functions stay unchanged.
    pub(crate) fn with_note(mut self, note: &str) -> Self {
        if let Some(details) = details_of!(&mut self) {
            details.text += note;
        }
        self
    }
}

impl fmt::Display for Details {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({})", self.text, self.code)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TaskFailed { reason, state } if reason.is_empty() => {
                write!(formatter, "the task is {state}")
            }
            Self::TaskFailed { reason, .. } => formatter.write_str(reason),
            Self::RetryLater(later) => later.fmt(formatter),
            _ => write!(formatter, "{} ({})", self.text(), self.code()),
        }
    }
}

impl fmt::Display for Later {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "again in {} s: {}",
            self.pause.as_secs_f64(),
            self.reason
        )
    }
}

impl error::Error for Later {}

/// The source of each `TaskFailed`. Errors like `anyhow::Error` hide the type of the error that they contain, but not its
/// source.
#[derive(Debug)]
struct Ended(&'static str);

impl fmt::Display for Ended {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the task is {}", self.0)
    }
}

impl error::Error for Ended {}

/// The source of a POLICY_VIOLATION, for the same reason. Another run would repeat the work, and get it again.
#[derive(Debug)]
struct Violation;

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the broker does not store this content")
    }
}

impl error::Error for Violation {}

impl error::Error for Error {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        match self {
            Self::TaskFailed { state, .. } if state == "rejected" => Some(&Ended("rejected")),
            Self::TaskFailed { state, .. } if state == "canceled" => Some(&Ended("canceled")),
            _ if self.is_final() => Some(&Ended("failed")),
            Self::RetryLater(later) => Some(later),
            _ if self.is_policy_violation() => Some(&Violation),
            _ => None,
        }
    }
}

/// What the error of a function says to its worker: `TaskFailed`, `RetryLater`, or `None` for another attempt; and the texts of
/// the error and its sources.
pub(crate) fn verdict(failure: &(dyn error::Error + 'static)) -> (Option<Error>, String) {
    let (mut text, mut next) = (String::new(), Some(failure));
    while let Some(each) = next {
        if let Some(Ended(state)) = each.downcast_ref() {
            return (
                Some(Error::TaskFailed {
                    reason: text.clone(),
                    state: (*state).into(),
                }),
                text,
            );
        }
        if each.is::<Violation>() {
            return (Some(Error::task_failed(&text)), text);
        }
        if let Some(later) = each.downcast_ref::<Later>() {
            return (Some(Error::RetryLater(later.clone())), text);
        }
        let part = each.to_string();
        if !text.contains(&part) {
            text = if text.is_empty() {
                part
            } else {
                format!("{text}: {part}")
            }; // some errors contain the text of their source
        }
        next = each.source();
    }
    (None, text)
}
