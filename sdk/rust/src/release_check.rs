//! Recognizes a broker that is too old for this client.
//!
//! Such a broker ignores fields that it does not know, such as `approvers` or a filter. So each link
//! passes this check before it carries a request of the program. A broker that names its feature
//! level in INFO is new enough. Release 0.11 names none, but rejects one harmless request, the
//! *probe*, as no earlier release does. docs/design/clients.md#brokers-that-are-too-old has the rules.

use async_nats::StatusCode;

use crate::dialer::Link;
use crate::errors::{Error, Failure};
use crate::stream::next;
use crate::wire::reply_fields;

const PROBE_SUBJECT: &str = "$mq9.AI.TASK.FIND";
const PROBE_BODY: &str = r#"{"answerable":true,"tags":["probe"],"limit":1}"#;
// async-nats drops the field `mq9_level` of INFO, so brokers repeat it in the field `go`.
const LEVEL_PREFIX: &str = "mq9 level";

/// The failure is BROKER_TOO_OLD, FORBIDDEN for a foreign tenant, or no [`Error`] if the release is
/// unknown. This has no deadline.
pub(crate) async fn check_release(link: &Link, inbox: &str) -> Result<(), Failure> {
    if link.nats.server_info().go.starts_with(LEVEL_PREFIX) {
        return Ok(());
    }
    let reply_subject = format!("{inbox}probe");
    let mut replies = link.nats.subscribe(reply_subject.clone()).await?;
    link.nats
        .publish_with_reply(PROBE_SUBJECT, reply_subject, PROBE_BODY.into())
        .await?;
    let Some(reply) = next(&mut replies).await else {
        return Err(link.cause_of_end().await.into());
    };
    if reply.status == Some(StatusCode::NO_RESPONDERS) {
        return Ok(()); // This is a NATS server without mq9. Each command fails with its own error.
    }
    if let Err(refusal) = reply_fields(&reply.payload) {
        let knows_field = refusal.text().contains("answerable");
        if refusal.code() == "INVALID_REQUEST" && knows_field {
            return Ok(());
        }
        if refusal.code() == "FORBIDDEN" && refusal.text().contains("may not use the tenant") {
            return Err(refusal.into()); // The broker refuses each request of this user.
        }
        // With the field in its text, UNAVAILABLE says that another broker of the cluster is older.
        let is_busy = refusal.code() == "UNAVAILABLE" && !knows_field;
        if is_busy || refusal.retry_after().is_some() {
            return Err(format!("the release of the broker is unknown: {}", refusal.text()).into());
        }
    }
    let text = format!(
        "the broker at {}, or another one of its cluster, is older than release 0.11; \
        upgrade the brokers first",
        link.endpoint.address.name()
    );
    Err(Error::new("BROKER_TOO_OLD", text).into())
}
