"""The messages that a function sends with `task.send`.

Each message leaves in the commit of something else, so it arrives exactly once:

    the function has called `send`    the message leaves with
    inside a step                     the row of this step
    elsewhere                         the result, the next snapshot, or the next question
    elsewhere, in a durable run       the same, or the next wait

In the last case, the message gets a row. The next run calls `send` again, finds the row, and drops
the message.
"""

from typing import Any, NamedTuple

from mq9.client.data.capabilities import recipient_name, selection_of
from mq9.client.data.message import Capability
from mq9.client.data.sealing import stored_name
from mq9.client.data.values import is_sent_as_json
from mq9.client.data.wire import Payload, SendOptions, encode_message, send_item
from mq9.client.replay.journal import SEND, Row
from mq9.client.requests.agent_addresses import resolve
from mq9.client.runs.history import digest
from mq9.client.runs.run import Run
from mq9.client.runs.task_link import TaskLink
from mq9.common.files import exact_json


class Send(NamedTuple):
    """A message to send. `item` is its element of `sends`, made from `raw` and `options`."""

    item: dict[str, Any]
    raw: bytes
    options: SendOptions
    row: Row | None = None  # `unsent` sets this.
    capability: Capability | None = None  # If this is set, `item` has no address.
    is_json: bool = False


def new_send(link: TaskLink, mail_address: str, payload: Payload, options: SendOptions) -> Send:
    """Encode a message, and raise the errors that need no broker."""
    raw, options["headers"] = encode_message(payload, dict(options.get("headers") or {}))
    capability = mail_address if isinstance(mail_address, Capability) else None
    item = send_item(mail_address, raw, options, link.client.sealer)
    return Send(item, raw, options, capability=capability, is_json=is_sent_as_json(payload))


async def send_items(link: TaskLink, sends: list[Send]) -> list[dict[str, Any]] | None:
    """Return the field `sends` of a request, with the names of agents resolved to addresses."""
    items = []
    for item, raw, options, *_ in sends:
        address = await address_of(link, item["to"])
        # The envelope contains the address, so a resolved name needs a new envelope.
        if address != item["to"] and options.get("seal_for") is not None:
            item["payload"] = send_item(address, raw, options, link.client.sealer)["payload"]
        items.append({**item, "to": address})
    return items or None


def unsent(run: Run, sends: list[Send]) -> list[Send]:
    """Return the messages that no earlier run has sent, each with its new row.

    All messages first look for a row with an equal payload. Only the remaining ones then take a row
    by its place, so that a changed payload cannot take the row of an unchanged one.
    """
    with_row = [send for send in sends if send.row is not None]
    candidates = [(send, _row_for(run, send)) for send in sends if send.row is None]
    unequal = [(send, row) for send, row in candidates if not _take(run, row.name, row.key)]
    new = [send._replace(row=row) for send, row in unequal if not _take(run, row.name, row.place)]
    return with_row + new


def is_replayed(run: Run, send: Send) -> bool:
    """Count a message from outside steps, and return whether it will not leave in this run."""
    name = stored_name(run.secret, _recipient_of(send))
    run.unreplayed_sends[name] -= 1
    return run.is_collecting or run.unreplayed_sends[name] >= 0


def _row_for(run: Run, send: Send) -> Row:
    """Count a message, and return its row. The place counts the messages to its recipient."""
    name = stored_name(run.secret, _recipient_of(send))
    input_digest = digest(run.secret, _input_of(send))
    run.send_counts.update([(name,), (name, input_digest)])
    key = f"{input_digest}.{run.send_counts[name, input_digest]}"
    return Row(SEND, name, key, place=run.send_counts[(name,)])


def _take(run: Run, name: str, key_or_place: str | int) -> bool:
    """Claim the row of an earlier run for such a message, and return whether there was one."""
    uses_saved = isinstance(key_or_place, str) and run.replay.matcher.uses_saved
    for row in run.sent:
        is_match = row.name == name and key_or_place in (row.key, row.place)
        # A row from before the snapshot can match only by its key.
        if is_match and (row.number > run.floor or uses_saved):
            run.sent.remove(row)
            return True
    return False


def _recipient_of(send: Send) -> str:
    return recipient_name(send.capability or send.item["to"])


def _input_of(send: Send) -> bytes:
    """Return the bytes that identify a message in its row."""
    if send.options.get("seal_for"):
        return b""  # A hash would let the broker guess a sealed payload.
    raw = exact_json.rounded(send.raw) if send.is_json else send.raw
    return selection_of(send.capability or "").encode() + raw


async def address_of(link: TaskLink, text: str) -> str:
    """Return the address for a text, which can be the name of an agent.

    The client resolves it first, because the broker would report a wrong address in the body of a
    request too late.
    """
    if isinstance(text, Capability):
        return text
    await link.repeat(lambda _: resolve(link.client, text))
    return link.client.channel.destination(text)
