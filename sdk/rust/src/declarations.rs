//! What a registration declares for routing: `docs/design/routing.md#declarations`.

use std::sync::Mutex;

use serde_json::{Value, json};
use tracing::warn;

use crate::agent_mailbox::AgentMailbox;
use crate::client::Client;
use crate::errors::Error;
use crate::options::Headers;
use crate::wire::text;

/// The options `replaces` and `temporary` of one agent.
pub(crate) struct Declarations {
    replaces: Mutex<Option<String>>,
    is_temporary: bool,
}

impl Declarations {
    pub fn new(replaces: Option<String>, temporary: Option<bool>) -> Self {
        Self {
            replaces: Mutex::new(replaces.filter(|name| !name.is_empty())),
            is_temporary: temporary.unwrap_or_default(),
        }
    }

    /// The headers for the REGISTER.
    pub async fn headers(&self, client: &Client, own: &AgentMailbox) -> Result<Headers, Error> {
        let mut headers = Headers::new();
        if self.is_temporary {
            headers.insert("mq9-temporary".into(), "1".into());
        }
        let Some(name) = self.replaces.lock().unwrap().clone() else {
            return Ok(headers);
        };
        let mut old = json!({"name": name});
        match client.call("AGENT.RESOLVE", &[], old.clone()).await {
            // The token shows that this program owns the old agent.
            Ok(found) => old["mailbox"] = own.with_token(&text(&found["mail_address"])).into(),
            Err(Error::NotFound(_)) => {}
            Err(failure) => return Err(failure),
        }
        headers.insert("mq9-replaces".into(), old.to_string());
        Ok(headers)
    }

    /// Warn if the reply does not confirm the replacement.
    pub fn on_registered(&self, reply: &Value) {
        // A later registration must not undo a rollback.
        let replaces = self.replaces.lock().unwrap().take();
        if let Some(name) = replaces.filter(|_| reply["replaced"] != true) {
            warn!("the agent {name:?} is not replaced: an exclusion prevents it");
        }
    }
}
