"""Reads what a mailbox has stored, for `mq9 policy try`: its messages and its tasks.

It moves no consumer group, and marks no result as read.
"""

from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any, Final, Literal

from broker_node.cli.security.policy_trial import Item
from mq9.cli.common import output
from mq9.cli.tasks.task_steps import ARRIVAL, StepReader
from mq9.client.client import Client
from mq9.client.data.content import Content
from mq9.client.data.message import Message
from mq9.client.tasks.task import Task
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import POLICY_SEARCH_BYTES_MAX
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, UnavailableError

_EVENTS_PER_REQUEST: Final = internal_bound("cli.policy_traffic.events_per_request", 100)


async def stored_items(client: Client, address: str) -> AsyncIterator[Item]:
    """Yield everything that is stored when the reading begins."""
    client.sealer.forget_keys()  # the broker cannot open sealed content either
    async for message in client.query_all(address):
        message.set_objects(client.objects)
        source = f"message {message.msg_id}"
        try:
            yield Item(source, "message", await _content(message), _header_block(message))
        except Mq9Error as failure:
            _skip(source, failure)

    after = None
    while True:
        page = await client.task_list(address, after=after)
        for status in page.tasks:
            async for item in _readable_task_items(client, status.id):
                yield item
        after = page.next
        if after is None:
            return


async def _readable_task_items(client: Client, task_id: str) -> AsyncIterator[Item]:
    """Yield the items of a task that have content, each with the task in its source."""
    try:
        async for item in _task_items(client, client.task(task_id)):
            if item.payload:
                yield item._replace(source=f"task {task_id}, {item.source}")
    except Mq9Error as failure:
        _skip(f"task {task_id}", failure)


def _skip(source: str, failure: Mq9Error) -> None:
    """Note that `source` was not read completely, for example because it expired meanwhile.

    An unavailable broker is raised instead, because the whole result would be incomplete.
    """
    if isinstance(failure, UnavailableError):
        raise failure
    output.note(f"{source} is not read completely: {failure}")


async def _content(message: Message) -> bytes:
    is_file = message.is_reference and not message.seal_error
    return await _beginning(message.open()) if is_file else message.payload


async def _beginning(content: Content) -> bytes:
    """Read as much of a file as the broker would search, plus one byte if the file is longer."""
    data = bytearray()
    async with content:
        async for chunk in content:
            data += chunk
            if len(data) > POLICY_SEARCH_BYTES_MAX:
                break
    return bytes(data[: POLICY_SEARCH_BYTES_MAX + 1])


def _header_block(message: Message) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in message.headers.items())
    return f"NATS/1.0\r\n{lines}\r\n".encode(errors="replace")


async def _task_items(client: Client, task: Task) -> AsyncIterator[Item]:
    """Yield the events, tracebacks, result, steps and live output of a task as items."""
    details, events = await _details_and_events(task)
    for event in events:
        yield _value(f"event {event['generation']}", event.get("event"))
        yield _text(f"reason {event['generation']}", "reason", event.get("reason"))
    for attempt in details.get("attempts") or ():
        yield _text(f"traceback {attempt['attempt']}", "reason", attempt.get("traceback"))

    if details.get("result_object"):
        file = Content(task.reader.download(task.reader.status(details)))
        yield Item("result", "text", await _beginning(file))
    else:
        yield _value("result", details.get("result"))

    for step in await StepReader(client, task, details).read():
        name = f"{'signal' if step.kind == ARRIVAL else 'step'} {step.number}"
        yield _value(name, step.result)
        yield _text(name, "reason", step.error)

    texts, values = await _live_output(client, task)
    for text in texts:
        yield _text("live output", "text", text)
    for number, value in values.items():
        yield _value(f"part {number}", value)


def _value(name: str, value: object) -> Item:
    return Item(name, "value", b"" if value is None else exact_json.encode(value))


def _text(name: str, form: Literal["text", "reason"], text: str | None) -> Item:
    return Item(name, form, (text or "").encode(errors="replace"))


async def _details_and_events(task: Task) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the details of a task and all its events.

    The request uses `details`, so the broker does not count the result as read.
    """
    events: list[dict[str, Any]] = []
    while True:
        after = events[-1]["generation"] if events else 0
        reply = await task.reader.get(after=after, limit=_EVENTS_PER_REQUEST, details=True)
        events += reply["events"]
        if not reply["events"] or events[-1]["generation"] >= reply["generation"]:
            return reply, events


async def _live_output(client: Client, task: Task) -> tuple[list[str], dict[int, object]]:
    """Return the live output of a task: its texts, and its other parts by their numbers.

    Pieces of text with the same type, source and id are joined, so that a match can span them.
    """
    texts: defaultdict[tuple[object, ...], str] = defaultdict(str)
    values: dict[int, object] = {}
    reply: dict[str, Any] = {"next": None, "ended": False}
    while not reply["ended"]:
        fields = {"after": reply["next"], "typed": True}
        reply = await client.command(
            "TASK.STREAM", task.reader.address, task.reader.name, fields=fields
        )
        if not reply["parts"]:
            break
        for part in reply["parts"]:
            if isinstance(part["value"], str):
                texts[part.get("type"), part.get("source"), part.get("id")] += part["value"]
            elif part["value"] is not None:
                values[part["number"]] = part["value"]
    return list(filter(None, texts.values())), values
