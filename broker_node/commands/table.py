"""The table of mq9 commands, and the lookup from a published subject to its row.

A command has the subject `$mq9.AI.{noun}.{verb}`, and most commands add an argument, such as the
address of a mailbox. One row describes a command completely: its handler, what it addresses, the
permission that it needs, and whether a broker may repeat it. `Command` in request.py explains the
columns.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from broker_node.base.dialect import Dialect
from broker_node.base.subjects import BROKER_ONLY
from broker_node.commands.handlers import (
    access_check,
    access_get,
    access_set,
    agent_discover,
    agent_exclude,
    agent_keepalive,
    agent_register,
    agent_report,
    agent_resolve,
    agent_route,
    agent_send,
    agent_unregister,
    agent_watch,
    audit_read,
    group_remove,
    mailbox_create,
    mailbox_delete,
    mailbox_info,
    mailbox_list,
    mailbox_ls,
    mailbox_match,
    mailbox_msg,
    mailbox_pause,
    mailbox_purge,
    mailbox_remove,
    mailbox_resume,
    mailbox_update,
    mailbox_watch,
    msg_ack,
    msg_cancel,
    msg_delayed,
    msg_delete,
    msg_done,
    msg_fetch,
    msg_move,
    msg_query,
    msg_send,
    object_get,
    object_put,
    task_answer,
    task_bulk,
    task_cancel,
    task_correct,
    task_count,
    task_decide,
    task_delete,
    task_emit,
    task_find,
    task_flows,
    task_get,
    task_history,
    task_list,
    task_move,
    task_resume,
    task_retry,
    task_signal,
    task_signals,
    task_steps,
    task_stream,
    task_submit,
    task_tree,
    task_update,
    task_usage,
    taskgroup_cancel,
    taskgroup_create,
    taskgroup_get,
    tenant_state,
    wait_end,
)
from broker_node.commands.request import Command, Effect, Permission, Repeat, Request, Route, Scope
from broker_node.mailbox.model import place_refusal
from mq9.errors import error
from mq9.protocol.address import OWN_LETTERS, hash_token, split_token

Commands = Mapping[tuple[bytes, bytes], Command]

# The keys are the noun and the verb of the subject. Extensions add their rows through `with_rows`.
COMMANDS: Final[dict[tuple[bytes, bytes], Command]] = {
    (b"MAILBOX", b"CREATE"): Command(
        mailbox_create.handle,
        Scope.IN_BODY,
        Permission.MANAGE,
        grant_object=b"$mailboxes",
        dialect=Dialect.V2,
        error_fields={"mail_address": ""},
        effect=Effect.RECORDED,
    ),
    (b"MAILBOX", b"INFO"): Command(
        mailbox_info.handle,
        Scope.ADDRESS,
        Permission.MANAGE,
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"MAILBOX", b"UPDATE"): Command(
        mailbox_update.handle,
        Scope.ADDRESS,
        Permission.MANAGE,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
        reply_again=mailbox_update.reply_again,
    ),
    (b"MAILBOX", b"PAUSE"): Command(
        mailbox_pause.handle,
        Scope.ADDRESS,
        Permission.MANAGE,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"MAILBOX", b"RESUME"): Command(
        mailbox_resume.handle,
        Scope.ADDRESS,
        Permission.MANAGE,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"MAILBOX", b"LS"): Command(
        mailbox_ls.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$mailboxes",
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"MAILBOX", b"WATCH"): Command(
        mailbox_watch.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$mailboxes",
        repeat=Repeat.ALWAYS,
        is_long_poll=True,
        effect=Effect.READ,
    ),
    # The handler returns only the mailboxes from which the client may receive.
    (b"MAILBOX", b"MATCH"): Command(
        mailbox_match.handle, Scope.BROKER, None, repeat=Repeat.ALWAYS, effect=Effect.READ
    ),
    (b"MAILBOX", b"REMOVE"): Command(
        mailbox_remove.handle, Scope.ADDRESS, Permission.MANAGE, effect=Effect.RECORDED
    ),
    (b"MAILBOX", b"PURGE"): Command(
        mailbox_purge.handle, Scope.ADDRESS, Permission.MANAGE, effect=Effect.RECORDED
    ),
    (b"GROUP", b"REMOVE"): Command(
        group_remove.handle, Scope.ADDRESS, Permission.RECEIVE, effect=Effect.RECORDED
    ),
    (b"MSG", b"SEND"): Command(
        msg_send.handle,
        Scope.ADDRESS,
        Permission.SEND,
        repeat=Repeat.WITH_ID,
        durations="send_seconds",
        burst=msg_send.SendBurst,
    ),
    (b"MSG", b"FETCH"): Command(
        msg_fetch.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        is_long_poll=True,
        durations="fetch_seconds",
        effect=Effect.COMMITTED,
    ),
    (b"MSG", b"ACK"): Command(
        msg_ack.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        has_sends=True,
        burst=msg_ack.AckBurst,
    ),
    (b"MSG", b"DONE"): Command(
        msg_done.handle, Scope.ADDRESS_AND_ID, Permission.RECEIVE, repeat=Repeat.ALWAYS
    ),
    (b"MSG", b"QUERY"): Command(
        msg_query.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"MSG", b"DELETE"): Command(
        msg_delete.handle,
        Scope.ADDRESS_AND_ID,
        Permission.RECEIVE,
        error_fields={"deleted": False},
        effect=Effect.RECORDED,
    ),
    (b"MSG", b"CANCEL"): Command(
        msg_cancel.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"MSG", b"MOVE"): Command(
        msg_move.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"MSG", b"DELAYED"): Command(
        msg_delayed.handle,
        Scope.ADDRESS,
        Permission.MANAGE,
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"TASK", b"GET"): Command(
        task_get.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_for_receivers=True,
        is_long_poll=True,
        effect=Effect.COMMITTED,
    ),
    (b"TASK", b"CANCEL"): Command(
        task_cancel.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"TASK", b"UPDATE"): Command(
        task_update.handle,
        Scope.ADDRESS_AND_ID,
        Permission.RECEIVE,
        repeat=Repeat.WITH_ID,
        has_sends=True,
    ),
    (b"TASK", b"EMIT"): Command(
        task_emit.handle,
        Scope.ADDRESS_AND_ID,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        effect=Effect.COMMITTED,
    ),
    (b"TASK", b"HISTORY"): Command(
        task_history.handle, Scope.ADDRESS_AND_ID, Permission.RECEIVE, repeat=Repeat.WITH_ID
    ),
    (b"TASK", b"USAGE"): Command(
        task_usage.handle, Scope.ADDRESS_AND_ID, Permission.RECEIVE, repeat=Repeat.ALWAYS
    ),
    (b"TASK", b"STREAM"): Command(
        task_stream.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_for_receivers=True,
        is_long_poll=True,
        effect=Effect.COMMITTED,
    ),
    (b"TASK", b"SUBMIT"): Command(
        task_submit.handle,
        Scope.ADDRESS_AND_ID,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        has_sends=True,
    ),
    (b"TASK", b"TREE"): Command(
        task_tree.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_for_receivers=True,
        effect=Effect.READ,
    ),
    (b"TASK", b"ANSWER"): Command(
        task_answer.handle, Scope.ADDRESS_AND_ID, Permission.SEND, repeat=Repeat.WITH_ID
    ),
    (b"TASK", b"STEPS"): Command(
        task_steps.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_for_receivers=True,
        effect=Effect.READ,
    ),
    (b"TASK", b"SIGNAL"): Command(
        task_signal.handle, Scope.ADDRESS_AND_ID, Permission.SEND, repeat=Repeat.WITH_ID
    ),
    (b"TASK", b"SIGNALS"): Command(
        task_signals.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_for_receivers=True,
        is_long_poll=True,
        effect=Effect.READ,
    ),
    (b"TASK", b"RETRY"): Command(
        task_retry.handle, Scope.ADDRESS_AND_ID, Permission.SEND, repeat=Repeat.WITH_ID
    ),
    (b"TASK", b"RESUME"): Command(
        task_resume.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"TASK", b"CORRECT"): Command(
        task_correct.handle, Scope.ADDRESS_AND_ID, Permission.SEND, repeat=Repeat.WITH_ID
    ),
    (b"TASK", b"DECIDE"): Command(
        task_decide.handle, Scope.ADDRESS_AND_ID, Permission.MANAGE, repeat=Repeat.WITH_ID
    ),
    (b"TASK", b"MOVE"): Command(
        task_move.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"TASK", b"LIST"): Command(
        task_list.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"TASK", b"COUNT"): Command(
        task_count.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    # The handler also requires the grant for the chosen action.
    (b"TASK", b"BULK"): Command(
        task_bulk.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"TASK", b"FIND"): Command(
        task_find.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$mailboxes",
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"TASK", b"FLOWS"): Command(
        task_flows.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$mailboxes",
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    (b"TASK", b"DELETE"): Command(
        task_delete.handle, Scope.ADDRESS_AND_ID, Permission.MANAGE, repeat=Repeat.WITH_ID
    ),
    (b"TASKGROUP", b"CREATE"): Command(
        taskgroup_create.handle, Scope.ADDRESS, Permission.SEND, repeat=Repeat.WITH_ID
    ),
    (b"TASKGROUP", b"GET"): Command(
        taskgroup_get.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_long_poll=True,
        effect=Effect.READ,
    ),
    (b"TASKGROUP", b"CANCEL"): Command(
        taskgroup_cancel.handle,
        Scope.ADDRESS_AND_ID,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    # A client can end only the waits of its own connection, so it needs no grant.
    (b"WAIT", b"END"): Command(
        wait_end.handle, Scope.ADDRESS, None, repeat=Repeat.ALWAYS, effect=Effect.COMMITTED
    ),
    (b"OBJECT", b"PUT"): Command(
        object_put.handle,
        Scope.ADDRESS,
        Permission.SEND,
        repeat=Repeat.ALWAYS,
        is_for_receivers=True,
    ),
    # The random id of the object is the permission.
    (b"OBJECT", b"GET"): Command(
        object_get.handle, Scope.ADDRESS, None, repeat=Repeat.ALWAYS, effect=Effect.READ
    ),
    (b"AGENT", b"REGISTER"): Command(
        agent_register.handle,
        Scope.AGENT,
        Permission.MANAGE,
        grant_object=b"$agents",
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
        reply_again=agent_register.reply_again,
    ),
    (b"AGENT", b"REPORT"): Command(
        agent_report.handle,
        Scope.AGENT,
        Permission.MANAGE,
        grant_object=b"$agents",
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    # The leaders of the agents check the permission for each agent in the lease.
    (b"AGENT", b"KEEPALIVE"): Command(
        agent_keepalive.handle, Scope.BROKER, None, repeat=Repeat.ALWAYS
    ),
    (b"AGENT", b"UNREGISTER"): Command(
        agent_unregister.handle,
        Scope.AGENT,
        Permission.MANAGE,
        grant_object=b"$agents",
        effect=Effect.RECORDED,
    ),
    (b"AGENT", b"EXCLUDE"): Command(
        agent_exclude.handle,
        Scope.AGENT,
        Permission.MANAGE,
        grant_object=b"$agents",
        repeat=Repeat.ALWAYS,
        effect=Effect.RECORDED,
    ),
    (b"AGENT", b"DISCOVER"): Command(
        agent_discover.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$agents",
        repeat=Repeat.ALWAYS,
        error_fields={"agents": [], "total": 0},
        effect=Effect.READ,
    ),
    (b"AGENT", b"WATCH"): Command(
        agent_watch.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$agents",
        repeat=Repeat.ALWAYS,
        is_long_poll=True,
        effect=Effect.READ,
    ),
    # The handler checks the grants, because they depend on the address that it finds.
    (b"AGENT", b"RESOLVE"): Command(
        agent_resolve.handle, Scope.BROKER, None, repeat=Repeat.ALWAYS, effect=Effect.READ
    ),
    (b"AGENT", b"ROUTE"): Command(
        agent_route.handle,
        Scope.BROKER,
        Permission.RECEIVE,
        grant_object=b"$agents",
        repeat=Repeat.ALWAYS,
    ),
    (b"AGENT", b"SEND"): Command(
        agent_send.handle, Scope.BROKER, Permission.RECEIVE, grant_object=b"$agents"
    ),
    (b"ACCESS", b"CHECK"): Command(access_check.handle, Scope.BROKER, None, effect=Effect.READ),
    (b"ACCESS", b"GET"): Command(
        access_get.handle,
        Scope.BROKER,
        Permission.MANAGE,
        grant_object=b"$access",
        effect=Effect.READ,
    ),
    (b"ACCESS", b"SET"): Command(
        access_set.handle, Scope.BROKER, Permission.MANAGE, grant_object=b"$access"
    ),
    (b"TENANT", b"STATE"): Command(
        tenant_state.handle,
        Scope.SLOT,
        Permission.MANAGE,
        grant_object=b"$access",
        repeat=Repeat.ALWAYS,
    ),
    (b"AUDIT", b"READ"): Command(
        audit_read.handle,
        Scope.SLOT,
        Permission.RECEIVE,
        grant_object=b"$audit",
        repeat=Repeat.ALWAYS,
        effect=Effect.READ,
    ),
    # Only the v1 dialect has the remaining commands.
    (b"MAILBOX", b"MSG"): Command(
        mailbox_msg.handle,
        Scope.ADDRESS_AND_PRIORITY,
        Permission.SEND,
        repeat=Repeat.WITH_ID,
        dialect=Dialect.V1,
    ),
    (b"MAILBOX", b"LIST"): Command(
        mailbox_list.handle,
        Scope.ADDRESS,
        Permission.RECEIVE,
        repeat=Repeat.ALWAYS,
        dialect=Dialect.V1,
        effect=Effect.READ,
    ),
    (b"MAILBOX", b"DELETE"): Command(
        mailbox_delete.handle,
        Scope.ADDRESS_AND_ID,
        Permission.RECEIVE,
        dialect=Dialect.V1,
        effect=Effect.RECORDED,
    ),
}


def _with_names(rows: Commands) -> Commands:
    """Return the rows with their keys as their names, such as MSG.SEND."""
    return {key: row._replace(name=b".".join(key).decode()) for key, row in rows.items()}


COMMANDS.update(_with_names(COMMANDS))


def with_rows(tables: Iterable[Commands]) -> Commands:
    """Return the commands of the core together with those of the extensions."""
    commands = dict(COMMANDS)
    for rows in tables:
        assert commands.keys().isdisjoint(rows), "each command has one handler"
        commands.update(_with_names(rows))
    return commands


def _reject_reserved(request: Request) -> None:
    request.client.reject_publish(request.subject)


def _reject_unknown(request: Request) -> None:
    raise error("UNKNOWN_COMMAND", subject=request.subject.decode("utf-8", "replace"))


def _reject_for_place(_request: Request) -> None:
    raise place_refusal()


_FOR_PLACE: Final = Command(_reject_for_place, Scope.BROKER, None, name="UNKNOWN")
_UNKNOWN: Final = Command(_reject_unknown, Scope.BROKER, None, name="UNKNOWN")
_RESERVED: Final = Command(_reject_reserved, Scope.BROKER, None)
_WITHOUT_ARGUMENT: Final = (Scope.IN_BODY, Scope.AGENT, Scope.BROKER)
_SEND: Final = Permission.SEND  # This saves `resolve` the lookup of an enum member.


def resolve(commands: Commands, subject: bytes) -> Route:
    """Return the route of a subject under `$mq9.AI.`.

    This never fails: an invalid subject gets a command whose handler rejects the request.
    `Route` explains the values of `owner_hash`.
    """
    if subject in BROKER_ONLY:
        return Route(subject, _RESERVED, b"")
    tokens = subject.split(b".", 4)
    if len(tokens) == 5:
        _, _, noun, verb, argument = tokens
    else:  # Missing tokens count as empty.
        _, _, noun, verb, argument = (*tokens, b"", b"", b"")[:5]

    command = commands.get((noun, verb))
    if command is None:
        return Route(subject, _UNKNOWN, b"")
    takes_argument = command.scope not in _WITHOUT_ARGUMENT
    if takes_argument is not bool(argument):
        if command.dialect is Dialect.V1:  # The client expects the error in that dialect too.
            return Route(subject, _UNKNOWN._replace(dialect=Dialect.V1), b"")
        return Route(subject, _UNKNOWN, b"")

    # A sender needs no owner token, and must not even learn whether a mailbox has dead letters.
    if command.permission is _SEND and OWN_LETTERS in argument:
        return Route(subject, _FOR_PLACE._replace(dialect=command.dialect), b"")

    # Shortcut: without an owner token, there is nothing to split or to hash. This matters because
    # each task has subjects of its own, which no cache of routes contains yet.
    if b"~" not in argument:
        return Route(subject, command, argument, None if command.permission is _SEND else b"")
    argument, token = split_token(argument)
    needs_owner = bool(token) or command.permission is not _SEND
    return Route(subject, command, argument, hash_token(token) if needs_owner else None)
