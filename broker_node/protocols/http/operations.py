"""The one list of the operations, and the commands that they run.

server.py makes a route of each row in `OPERATIONS`, and openapi.py describes it. The classes of
shapes.py validate a request. Many operations then pass on its original body, and ignore the parsed
one.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from broker_node.protocols.http import pages, shapes, steps
from broker_node.protocols.http.caller import HttpCaller
from broker_node.protocols.http.files import download
from broker_node.protocols.http.headers import capability_lines, command_header, message_header
from broker_node.protocols.http.search import search
from broker_node.protocols.http.tasks import find_task, follow, read_task, with_address
from mq9.errors import NotFound, error
from mq9.protocol.requests import TaskBulkRequest, TaskCountRequest, decode
from mq9.protocol.routing import Routing

_NEW_TASK: Final = b"mq9-task: new\r\n"
_decoder: Final = cache(msgspec.json.Decoder)


class Operation(NamedTuple):
    """One method of one path.

    `body` and `reply` are usually classes of shapes.py. `body` is None for a GET, `bytes` for a
    payload, and `Raw` for any JSON. `reply` is None for server-sent events, and `bytes` for a file.
    """

    name: str
    path: str
    summary: str
    # gets the result of `parse`
    run: Callable[[HttpCaller, Any], Awaitable[bytes | web.StreamResponse]]
    body: type | None = None
    reply: type | None = shapes.Reply
    query: type[shapes.Strict] = shapes.Strict

    @property
    def method(self) -> str:
        return "GET" if self.body is None else "POST"

    @property
    def is_event_stream(self) -> bool:
        return self.reply is None

    def parse(self, caller: HttpCaller) -> object:
        """Return the parsed body if the operation has a class for it, and otherwise the query.

        The body is read as JSON, whatever its Content-Type is. Raises INVALID_REQUEST.
        """
        try:
            query = msgspec.convert(dict(caller.request.query), self.query, strict=False)
        except (msgspec.ValidationError, UnicodeError) as failure:
            raise error("INVALID_REQUEST", reason=f"the query of the URL: {failure}") from None
        if self.body in (None, bytes, msgspec.Raw):
            return query
        return decode(_decoder(self.body), caller.body)


async def _create(caller: HttpCaller, _: object) -> bytes:
    """Like the clients, refuse an existing mailbox whose options differ from the request's."""
    fields = decode(_decoder(dict[str, msgspec.Raw]), caller.body)
    return await caller.run("MAILBOX.CREATE", msgspec.json.encode({"must_match": True, **fields}))


async def _send(caller: HttpCaller, _: object) -> bytes:
    return await caller.on_mailbox("MSG.SEND", caller.body, message_header(caller))


async def _submit(caller: HttpCaller, _: object) -> bytes:
    reply = await caller.on_mailbox("MSG.SEND", caller.body, message_header(caller, _NEW_TASK))
    return with_address(caller, reply)


async def _submit_to_best(caller: HttpCaller, query: shapes.Capability) -> bytes:
    header = message_header(caller, _NEW_TASK + capability_lines(caller, query))
    return await caller.run("AGENT.SEND", caller.body, header)


async def _route(caller: HttpCaller, query: shapes.Capability) -> bytes:
    header = command_header(caller, capability_lines(caller, query))
    return await caller.run("AGENT.ROUTE", b"", header)


class _Messages(msgspec.Struct, omit_defaults=True):
    error: str
    messages: list[dict[str, msgspec.Raw]]
    ack_wait_ms: int = 0


async def _fetch(caller: HttpCaller, body: shapes.Fetch) -> bytes:
    fields = msgspec.structs.asdict(body)
    config = {
        name: fields.pop(name) for name in ("num_msgs", "max_wait_ms", "ack_wait_ms", "worker")
    }
    # The lease must outlast this request, because another request acknowledges the messages.
    fields["config"] = config | {"fence": True, "lasting": True}
    reply = _decoder(_Messages).decode(
        await caller.on_mailbox("MSG.FETCH", msgspec.json.encode(fields))
    )
    for message in reply.messages:
        message.pop("header", None)  # it repeats `headers` as a list of numbers
    return msgspec.json.encode(reply)


async def _relay(command: str, caller: HttpCaller, _: object) -> bytes:
    """Run a command with the unchanged body of the request."""
    return await caller.on_mailbox(command, caller.body, command_header(caller))


async def _delete(caller: HttpCaller, _: object) -> bytes:
    with suppress(NotFound):  # a repeated request can still succeed
        await find_task(caller)
    return await caller.on_mailbox("TASK.DELETE", b"", command_header(caller))


async def _token(caller: HttpCaller, _: object) -> bytes:
    await find_task(caller)
    return await caller.on_mailbox("TASK.TOKEN", caller.body)


async def _download_of_task(caller: HttpCaller, query: shapes.Parts) -> web.StreamResponse:
    await find_task(caller)
    return await download(caller, query)


_BOX: Final = "/v1/mailboxes/{address}"
_TASK: Final = _BOX + "/tasks/{task}"
OPERATIONS: Final = (
    Operation(
        "create", "/v1/mailboxes", "Create a mailbox", _create, shapes.Create, shapes.Mailbox
    ),
    Operation("send", f"{_BOX}/messages", "Send a message", _send, bytes, shapes.Sent),
    Operation(
        "fetch",
        f"{_BOX}/fetch",
        "Lease the next messages or tasks",
        _fetch,
        shapes.Fetch,
        shapes.Fetched,
    ),
    Operation(
        "ack",
        f"{_BOX}/ack",
        "Acknowledge or return messages",
        partial(_relay, "MSG.ACK"),
        shapes.Ack,
    ),
    Operation(
        "download",
        _BOX + "/objects/{id}",
        "Download the content of a reference",
        download,
        body=None,
        reply=bytes,
        query=shapes.Parts,
    ),
    Operation("submit", f"{_BOX}/tasks", "Submit a task", _submit, bytes, shapes.Submitted),
    Operation(
        "delegate",
        "/v1/tasks",
        "Submit to the best agent",
        _submit_to_best,
        body=bytes,
        reply=shapes.Submitted,
        query=shapes.Capability,
    ),
    Operation(
        "route",
        "/v1/route",
        "Show which agent would get a task",
        _route,
        body=None,
        reply=Routing,
        query=shapes.Capability,
    ),
    Operation(
        "read",
        _TASK,
        "Read the state and the result of a task",
        read_task,
        body=None,
        reply=shapes.Task,
        query=shapes.Wait,
    ),
    Operation(
        "follow",
        f"{_TASK}/events",
        "Follow a task with server-sent events",
        follow,
        body=None,
        reply=None,
        query=shapes.Follow,
    ),
    Operation(
        "answer",
        f"{_TASK}/answer",
        "Answer a question of a task",
        partial(_relay, "TASK.ANSWER"),
        shapes.Answer,
    ),
    Operation(
        "cancel", f"{_TASK}/cancel", "Cancel a task", partial(_relay, "TASK.CANCEL"), shapes.Cancel
    ),
    Operation(
        "signal",
        _TASK + "/signals/{name}",
        "Send a signal to a task",
        steps.send_signal,
        msgspec.Raw,
        shapes.Signaled,
    ),
    Operation(
        "signals",
        f"{_TASK}/signals",
        "Read its signals",
        steps.read_signals,
        body=None,
        reply=shapes.Signals,
        query=shapes.SignalsAfter,
    ),
    Operation(
        "steps",
        f"{_TASK}/steps",
        "Read the steps of a task",
        steps.read_steps,
        body=None,
        reply=shapes.Steps,
        query=shapes.Page,
    ),
    Operation("retry", f"{_TASK}/retry", "Run a task again", steps.retry, shapes.Retry),
    Operation("resume", f"{_TASK}/resume", "Resume a paused task", steps.resume, shapes.Strict),
    Operation(
        "decide",
        f"{_TASK}/decide",
        "Let a paused call get the recorded outcome, or run",
        steps.decide,
        shapes.Decide,
    ),
    Operation(
        "correct",
        f"{_TASK}/correct",
        "Run a task again, with the body as its input",
        steps.correct,
        body=bytes,
        query=shapes.Correct,
    ),
    Operation(
        "delete", f"{_TASK}/delete", "Delete a task with all its data", _delete, shapes.Strict
    ),
    Operation(
        "search",
        f"{_BOX}/task-search",
        "List the tasks that match a filter",
        search,
        shapes.Search,
        shapes.Found,
    ),
    Operation(
        "count",
        f"{_BOX}/task-count",
        "Count them",
        partial(_relay, "TASK.COUNT"),
        TaskCountRequest,
        shapes.Totals,
    ),
    Operation(
        "bulk",
        f"{_BOX}/task-bulk",
        "Change all of them",
        partial(_relay, "TASK.BULK"),
        TaskBulkRequest,
        shapes.Progress,
    ),
    Operation(
        "update",
        f"{_TASK}/update",
        "End a fetched task, store steps, wait, report, or ask",
        steps.update,
        shapes.Update,
    ),
    Operation(
        "subtask",
        f"{_TASK}/subtasks",
        "Start or find a subtask",
        steps.start_subtask,
        shapes.Subtask,
        shapes.Started,
    ),
    Operation(
        "emit",
        f"{_TASK}/output",
        "Add live output to a fetched task",
        partial(_relay, "TASK.EMIT"),
        shapes.Output,
    ),
    Operation(
        "token",
        f"{_TASK}/token",
        "Get a token for a web page",
        _token,
        shapes.NewToken,
        shapes.Token,
    ),
    Operation(
        "page_read",
        pages.PATH,
        "Read the task of a token",
        read_task,
        body=None,
        reply=shapes.PageTask,
        query=shapes.Wait,
    ),
    Operation(
        "page_follow",
        f"{pages.PATH}/events",
        "Follow it with server-sent events",
        pages.events,
        body=None,
        reply=None,
    ),
    Operation(
        "page_answer",
        f"{pages.PATH}/answer",
        "Answer one of its questions",
        pages.answer,
        shapes.Answer,
    ),
    Operation(
        "page_download",
        pages.PATH + "/objects/{id}",
        "Download a file of its result",
        _download_of_task,
        body=None,
        reply=bytes,
        query=shapes.Parts,
    ),
)
