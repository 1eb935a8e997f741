//! The name of an agent instead of an address. The broker decides what a text means; the client asks once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use serde_json::json;
use tokio::sync::OnceCell;

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::routing::is_capability;
use crate::wire::{optional_text, subject};

const NAMES_MAX: usize = 1024;

/// The lookups of a client, by name. Concurrent calls share one, so that they keep their order.
pub(crate) type Names = Mutex<HashMap<String, Arc<OnceCell<Result<String, Error>>>>>;

fn may_be_name(text: &str) -> bool {
    !(text.is_empty() || text.contains('~') || text.starts_with('$') || is_capability(text))
}

fn looks_like_address(text: &str) -> bool {
    text.bytes()
        .all(|each| matches!(each, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'@'))
}

impl Client {
    /// The address for a text, as far as the client knows.
    pub(crate) fn known_address(&self, text: &str) -> String {
        let names = self.core.names.lock().unwrap();
        names
            .get(text)
            .and_then(|lookup| lookup.get()?.clone().ok())
            .unwrap_or_else(|| text.into())
    }

    /// The text means a mailbox of this client, unless the client has used it for an agent.
    pub(crate) fn use_as_address(&self, text: &str) {
        let known = Arc::new(OnceCell::new_with(Some(Ok(text.to_string()))));
        self.core
            .names
            .lock()
            .unwrap()
            .entry(text.into())
            .or_insert(known);
    }

    /// The address for a text. One that looks like an ordinary address costs no request.
    pub(crate) async fn resolve(&self, text: &str) -> Result<String, Error> {
        if looks_like_address(text) || !may_be_name(text) {
            return Ok(self.known_address(text));
        }
        Box::pin(self.look_up(text)).await // in a box, because each call moves this future
    }

    /// Resolves the name in an option, if the option is set.
    pub(crate) async fn resolve_option(&self, option: &mut Option<String>) -> Result<(), Error> {
        if let Some(text) = option {
            *text = self.resolve(text).await?;
        }
        Ok(())
    }

    /// Make a call with the address for a text. If it finds no mailbox, and the broker knows another address, repeat it.
    pub(crate) async fn at_address<T, F: Future<Output = Result<T, Error>>>(
        &self,
        text: &str,
        call: impl Fn(String) -> F,
    ) -> Result<T, Error> {
        let address = self.resolve(text).await?;
        let failure = match call(address.clone()).await {
            Err(failure)
                if matches!(failure.code(), "MAILBOX_NOT_FOUND" | "FORBIDDEN")
                    && may_be_name(text) =>
            {
                failure
            }
            result => return result,
        };
        self.forget(text, |known| {
            known.as_ref().is_ok_and(|known| *known == address)
        });
        match Box::pin(self.look_up(text)).await {
            Ok(other) if other != address && other != text => call(other).await,
            _ => Err(failure),
        }
    }

    /// Makes sure that the broker has resolved a name in another cluster. Errors are retryable.
    pub(crate) async fn confirm_at_peer(&self, text: &str) -> Result<(), Error> {
        let is_remote_name = text.contains('@') && may_be_name(text) && !looks_like_address(text);
        if !is_remote_name || self.known_address(text) != text {
            return Ok(());
        }
        match self
            .call("AGENT.RESOLVE", &[], json!({"name": text, "wait": true}))
            .await
        {
            Err(failure) if failure.is_retryable() => Err(failure),
            _ => {
                // During the outage, the client may have taken the name for an address.
                self.forget(text, Result::is_ok);
                Ok(())
            }
        }
    }

    fn forget(&self, text: &str, is_wrong: impl Fn(&Result<String, Error>) -> bool) {
        let mut names = self.core.names.lock().unwrap();
        if names
            .get(text)
            .and_then(|lookup| lookup.get())
            .is_some_and(is_wrong)
        {
            names.remove(text);
        }
    }

    /// A text that the broker does not know stays unchanged, so that the request itself gets the error.
    pub(crate) async fn look_up(&self, text: &str) -> Result<String, Error> {
        if !may_be_name(text) {
            return Ok(text.into());
        }
        let lookup = {
            let mut names = self.core.names.lock().unwrap();
            if names.len() >= NAMES_MAX && !names.contains_key(text) {
                names.clear();
            }
            names.entry(text.into()).or_default().clone()
        };
        let ask = || async {
            let request = Request::new(subject("AGENT.RESOLVE", &[])?);
            let reply = self.send_command(request, &json!({"name": text})).await?;
            Ok(optional_text(&reply["mail_address"]).unwrap_or_else(|| text.into()))
        };
        lookup.get_or_init(ask).await.clone().or_else(|failure| {
            self.forget(text, Result::is_err);
            if failure.is_retryable() {
                Err(failure)
            } else {
                Ok(text.into())
            }
        })
    }
}
