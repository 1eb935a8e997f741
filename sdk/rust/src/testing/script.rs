//! What the world around a simulated task does.

use std::collections::{HashMap, VecDeque};

use serde_json::Value;

use crate::agent_names::address_of;
use crate::message::public_address;
use crate::routing::{CAPABILITY, capability_headers};

#[derive(Clone, Default)]
pub(super) struct Script {
    /// `None`: nobody answers.
    pub answers: InOrder<Option<Timed>>,
    /// The result, or the reason of a failure.
    pub subtasks: InOrder<Result<Value, String>>,
    /// In the order of their arrival.
    pub signals: Vec<(String, Timed)>,
    pub cancel_at: Option<String>,
    pub crashes: Crashes,
}

/// An answer with its delay after the question, or a signal with that after the start of the task.
#[derive(Clone, Default)]
pub(super) struct Timed {
    pub delay_ms: i64,
    pub value: Value,
    /// Who gives the answer.
    pub user: User,
}

/// Who gives an answer in a simulation: `User::new("ana").groups(["finance"])`. The approvers of the
/// question must include the user, or one of the groups.
#[derive(Clone, Debug, Default)]
pub struct User {
    pub(super) name: String,
    pub(super) on_behalf_of: String,
    groups: Vec<String>,
}

impl User {
    /// The user with this name.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// The groups to which the user belongs.
    pub fn groups(mut self, groups: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.groups = groups.into_iter().map(Into::into).collect();
        self
    }

    /// The person for whom the user claims to answer.
    pub fn on_behalf_of(mut self, person: impl Into<String>) -> Self {
        self.on_behalf_of = person.into();
        self
    }

    /// Whether an entry of a list of approvers means this user.
    pub(super) fn is_named_by(&self, approver: &str) -> bool {
        match approver.strip_prefix("group:") {
            Some(group) => self.groups.iter().any(|each| each == group),
            None => approver == self.name,
        }
    }
}

/// When the worker crashes.
#[derive(Clone, Copy, Default)]
pub(super) enum Crashes {
    #[default]
    Never,
    AfterEachStep,
    /// After so many points without a crash. The last point is the return of the function.
    Once {
        skipped: usize,
    },
}

/// Values by name. The last one of a name stays for all later calls.
#[derive(Clone)]
pub(super) struct InOrder<T>(HashMap<String, VecDeque<T>>);

impl<T> Default for InOrder<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T: Clone> InOrder<T> {
    pub fn add(&mut self, name: &str, value: T) {
        self.0.entry(name.into()).or_default().push_back(value);
    }

    pub fn next(&mut self, name: &str) -> Option<T> {
        let values = self.0.get_mut(name)?;
        if values.len() > 1 {
            values.pop_front()
        } else {
            values.front().cloned()
        }
    }
}

/// The same text for the name of an agent and for its address. Of a capability, only the description counts.
pub(super) fn address_key(text: &str) -> String {
    if let Some(description) = capability_headers(text).get(CAPABILITY) {
        return address_key(description);
    }
    if text.contains(['~', '@']) {
        public_address(text).into()
    } else {
        address_of(text)
    }
}
