"""The messages that a function sends with `task.send`. Each leaves in the commit of something else, so it arrives exactly once.

the function has called `send`      the message leaves with
inside a step                       the row of this step
elsewhere                           the result, the next snapshot, or the next question
elsewhere, in a durable run         the same, or the next wait. It gets a row, because the next run calls `send` again
"""

from __future__ import annotations

from typing import Any, NamedTuple

from mq9.client.data.capabilities import recipient_name, selection_of
from mq9.client.data.message import Capability
from mq9.client.data.sealing import stored_name
from mq9.client.data.wire import Payload, SendOptions, encode_message, send_item
from mq9.client.replay.journal import SEND, Row
from mq9.client.requests.agent_addresses import resolve
from mq9.client.runs.history import digest
from mq9.client.runs.run import Run
from mq9.client.runs.task_link import TaskLink


class Send(NamedTuple):
    """An element of `sends`, with what it is made from."""

    item: dict[str, Any]
    raw: bytes
    options: SendOptions
    row: Row | None = None  # from `unsent`
    capability: Capability | None = None  # then `item` has no address


def new_send(link: TaskLink, mail_address: str, payload: Payload, options: SendOptions) -> Send:
    """Raises the errors that need no broker."""
    raw, options["headers"] = encode_message(payload, dict(options.get("headers") or {}))
    capability = mail_address if isinstance(mail_address, Capability) else None
    return Send(
        send_item(mail_address, raw, options, link.client.sealer),
        raw,
        options,
        capability=capability,
    )


async def send_items(link: TaskLink, sends: list[Send]) -> list[dict[str, Any]] | None:
    """The field `sends` of a request."""
    items = []
    for item, raw, options, *_ in sends:
        address = await address_of(link, item["to"])
        # the envelope contains the address
        if address != item["to"] and options.get("seal_for") is not None:
            item["payload"] = send_item(address, raw, options, link.client.sealer)["payload"]
        items.append({**item, "to": address})
    return items or None


def unsent(run: Run, sends: list[Send]) -> list[Send]:
    """The messages that no earlier run has sent, each with its new row. Equal payloads find their rows first."""
    known = [send for send in sends if send.row is not None]
    new = [(send, _row_for(run, send)) for send in sends if send.row is None]
    new = [(send, row) for send, row in new if not _take(run, row.name, row.key)]
    return known + [
        send._replace(row=row) for send, row in new if not _take(run, row.name, row.place)
    ]


def _row_for(run: Run, send: Send) -> Row:
    name, stem = stored_name(run.secret, _recipient_of(send)), digest(run.secret, _input_of(send))
    run.send_counts.update([(name,), (name, stem)])
    return Row(SEND, name, f"{stem}.{run.send_counts[name, stem]}", run.send_counts[name,])


def _take(run: Run, name: str, key_or_place: str | int) -> bool:
    """Whether an earlier run has sent such a message. Each row counts once."""
    uses_saved = isinstance(key_or_place, str) and run.replay.matcher.uses_saved
    for row in run.sent:
        if (
            row.name == name
            and key_or_place in (row.key, row.place)
            and (row.number > run.floor or uses_saved)
        ):
            run.sent.remove(row)
            return True
    return False


def _recipient_of(send: Send) -> str:
    return recipient_name(send.capability or send.item["to"])


def _input_of(send: Send) -> bytes:
    """A hash would let the broker guess a sealed payload."""
    return (
        b""
        if send.options.get("seal_for")
        else selection_of(send.capability or "").encode() + send.raw
    )


async def address_of(link: TaskLink, text: str) -> str:
    """The address, if the text is a name. The broker would report a wrong address in a body too late."""
    if isinstance(text, Capability):
        return text
    await link.repeat(lambda _: resolve(link.client, text))
    return link.client.channel.destination(text)
