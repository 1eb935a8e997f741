//! The header by which a broker recognises a repeated change (docs/design/replies.md).

use crate::commands::Request;

const COMMANDS_WITH_ID: &[&str] = &[
    "AGENT.EXCLUDE",
    "AGENT.REGISTER",
    "AGENT.REPORT",
    "AGENT.UNREGISTER",
    "GROUP.REMOVE",
    "MAILBOX.CREATE",
    "MAILBOX.DELETE",
    "MAILBOX.PAUSE",
    "MAILBOX.PURGE",
    "MAILBOX.REMOVE",
    "MAILBOX.RESUME",
    "MAILBOX.UPDATE",
    "MSG.CANCEL",
    "MSG.DELETE",
    "MSG.MOVE",
    "SCHEDULE.PAUSE",
    "SCHEDULE.REMOVE",
    "SCHEDULE.RUN",
    "SCHEDULE.SET",
    "TASK.ANSWER",
    "TASK.BULK",
    "TASK.CANCEL",
    "TASK.CORRECT",
    "TASK.DECIDE",
    "TASK.DELETE",
    "TASK.MOVE",
    "TASK.RESUME",
    "TASK.RETRY",
    "TASK.SIGNAL",
    "TASKGROUP.CANCEL",
    "TASKGROUP.CREATE",
    "WEBHOOK.REMOVE",
    "WEBHOOK.SET",
];

/// The request for all attempts of one call, if its command needs an id. The id gives access to
/// the reply, so it is random.
pub(crate) fn with_request_id(request: &Request) -> Option<Request> {
    let rest = request.subject.strip_prefix("$mq9.AI.")?;
    let second_dot = rest.match_indices('.').nth(1);
    let command = second_dot.map_or(rest, |(end, _)| &rest[..end]);
    COMMANDS_WITH_ID.contains(&command).then(|| {
        let mut identified = request.clone();
        let id = format!("{:032x}", rand::random::<u128>());
        identified.headers.insert("mq9-request-id".into(), id);
        identified
    })
}
