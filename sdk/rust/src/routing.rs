//! A capability in place of an address, and the broker's decision. docs/design/routing.md#clients has the contract.
//!
//! A capability is a text: a prefix, the description, and optionally a second line with the filter as JSON.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::keys::hex_digest;
use crate::message::public_address;
use crate::options::{Headers, Reply, Route, SendOptions};
use crate::wire::{header, list, send_headers, subject, text};

const PREFIX: &str = "capability: "; // no address can begin with it
pub(crate) const CAPABILITY: &str = "mq9-capability";
const FILTER: &str = "mq9-agent-filter";
const ROUTE_ID: &str = "mq9-route-id";
pub(crate) const NO_AGENT: &str = "NO_AGENT";
const NAME_BYTES_MAX: usize = 128; // of a description in the name of a row

/// Describes in plain words what an agent must be able to do. Use the result instead of an address: the broker selects an agent
/// that fits. Otherwise the error is `NO_AGENT`, with [`Error::candidates`].
pub fn capability(description: &str) -> String {
    let words: Vec<&str> = description.split_whitespace().collect();
    format!("{PREFIX}{}", words.join(" "))
}

/// A [`capability`] for which the broker selects only among the agents that pass the filter.
pub fn capability_with(description: &str, filter: &AgentFilter) -> String {
    let words = capability(description);
    if *filter == AgentFilter::default() {
        words
    } else {
        format!("{words}\n{}", json!(filter))
    }
}

/// Limits the agents that the broker selects: `AgentFilter::default().verified(true)`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[must_use]
pub struct AgentFilter {
    #[serde(skip_serializing_if = "String::is_empty")]
    owner: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    verified: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
    #[serde(skip_serializing_if = "Value::is_null")]
    min_confidence: Value,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    wait_for_offline: bool,
}

impl AgentFilter {
    /// Only agents that this user has registered.
    pub fn owner(self, user: impl Into<String>) -> Self {
        Self {
            owner: user.into(),
            ..self
        }
    }

    /// Only agents whose card has a signature that the broker trusts.
    pub fn verified(self, verified: bool) -> Self {
        Self { verified, ..self }
    }

    /// Only agents that have all these tags.
    pub fn tags(self, tags: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            tags: tags.into_iter().map(Into::into).collect(),
            ..self
        }
    }

    /// The confidence from 0 to 1 that an agent needs, instead of the broker's threshold.
    pub fn min_confidence(self, confidence: f64) -> Self {
        // In JSON, NaN would be null and select the default. The broker rejects a text.
        let min_confidence = if confidence.is_finite() {
            confidence.into()
        } else {
            confidence.to_string().into()
        };
        Self {
            min_confidence,
            ..self
        }
    }

    /// If all agents that fit are offline, the message waits in the mailbox of one of them.
    pub fn wait_for_offline(self, wait_for_offline: bool) -> Self {
        Self {
            wait_for_offline,
            ..self
        }
    }
}

/// The agent that the broker has chosen for a capability, and why.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Routing {
    /// The description.
    pub capability: String,
    /// The threshold that has applied.
    pub min_confidence: f64,
    /// The name of the agent.
    pub agent: String,
    /// The address of the agent's mailbox.
    pub mail_address: String,
    /// How well it fits, from 0 to 1.
    pub confidence: f64,
    /// Why the agent was chosen, for example "best_fit", "least_backlog", "conversation" or
    /// "wait_for_offline".
    pub reason: String,
    /// The chosen agent, then the nearest ones that this client may find.
    #[serde(default)]
    pub candidates: Vec<RoutingCandidate>,
}

/// An agent that the broker has considered.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RoutingCandidate {
    /// The name of the agent.
    pub agent: String,
    /// The address of the agent's mailbox.
    pub mail_address: String,
    /// How well it fits, from 0 to 1.
    pub confidence: f64,
    /// "chosen", or why not: for example "equally_fit", "less_fit", "below_threshold", "offline", "forbidden" or "full".
    pub verdict: String,
    /// The number of its open messages, if the broker has compared them.
    pub backlog: Option<i64>,
}

impl Client {
    /// A dry run: the agent that would get a message now. It takes a [`capability`], or only its description.
    pub fn agent_route(&self, description: &str) -> Route<Reply<Routing>> {
        let client = self.clone();
        let to = if is_capability(description) {
            description.into()
        } else {
            capability(description)
        };
        Route::call(move |options| async move { client.route(&to, options.session, None).await })
    }

    async fn route(
        &self,
        to: &str,
        mut session: Option<String>,
        route_id: Option<String>,
    ) -> Result<Routing, Error> {
        self.resolve_option(&mut session).await?;
        let mut headers = send_headers(
            SendOptions {
                session,
                ..Default::default()
            },
            None,
        )?;
        headers.extend(capability_headers(to));
        headers.extend(route_id.map(|id| (ROUTE_ID.into(), id)));
        let reply = self
            .send_command(
                Request {
                    headers,
                    ..Request::new(subject("AGENT.ROUTE", &[])?)
                },
                &json!({}),
            )
            .await?;
        Routing::deserialize(reply).map_err(|failure| {
            Error::invalid_request(format_args!("the reply is no routing: {failure}"))
        })
    }

    /// The mailbox for what precedes a message: its files, or its task group. For a capability, the broker chooses now, and
    /// the options get the header with which it repeats this choice.
    pub(crate) async fn pin_recipient(
        &self,
        to: &str,
        options: &mut SendOptions,
    ) -> Result<String, Error> {
        if !is_capability(to) {
            return Ok(to.into());
        }
        check_unsealed(to, options)?;
        let headers = send_headers(options.clone(), None)?;
        let own_id = header(&headers, ROUTE_ID).or(header(&headers, "mq9-msg-id"));
        let route_id = own_id.map_or_else(|| self.core.ids.next(), Into::into);
        options
            .headers
            .get_or_insert_default()
            .insert(ROUTE_ID.into(), route_id.clone());
        Ok(self
            .route(to, options.session.clone(), Some(route_id))
            .await?
            .mail_address)
    }
}

pub(crate) fn is_capability(to: &str) -> bool {
    to.starts_with(PREFIX)
}

/// The sender chooses the key, so the broker cannot choose the recipient.
pub(crate) fn check_unsealed(to: &str, options: &SendOptions) -> Result<(), Error> {
    if is_capability(to) && options.seal_for.is_some() {
        return Err(Error::invalid_request(
            "`seal_for` and a capability exclude each other",
        ));
    }
    Ok(())
}

/// The headers that replace the address. An address has none.
pub(crate) fn capability_headers(to: &str) -> Headers {
    let lines = to
        .strip_prefix(PREFIX)
        .into_iter()
        .flat_map(|rest| rest.splitn(2, '\n'));
    [CAPABILITY, FILTER]
        .into_iter()
        .zip(lines)
        .map(|(name, line)| (name.into(), line.into()))
        .collect()
}

/// An address or a capability as the history of a task names it: short, and without a secret.
pub(crate) fn recipient_name(to: &str) -> String {
    match capability_headers(to).remove(CAPABILITY) {
        Some(description) if description.len() > NAME_BYTES_MAX => {
            hex_digest(description.as_bytes(), 32)
        }
        Some(description) => description,
        None => public_address(to).into(),
    }
}

/// What distinguishes capabilities with the same description, because it selects other agents. Usually empty.
pub(crate) fn selection_of(to: &str) -> String {
    let filter: Value = capability_headers(to)
        .get(FILTER)
        .and_then(|line| line.parse().ok())
        .unwrap_or_default();
    let mut tags: Vec<_> = list(&filter["tags"]).iter().map(text).collect();
    tags.sort();
    let selection = json!([tags, filter["owner"], filter["verified"]]);
    if selection == json!([[], null, null]) {
        String::new()
    } else {
        selection.to_string()
    }
}
