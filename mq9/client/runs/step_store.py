"""Reads the rows of a task from the broker, and encodes new ones.

A large value is stored as an object. The rows of a sealed task are sealed for this agent. Each
envelope repeats the identity and the events of its row, so the broker cannot move a value to
another row, or change the order of outcomes.
"""

import base64
import time
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from mq9.client.data.sealing import TaskSeal, new_head, new_id
from mq9.client.data.values import encode_json
from mq9.client.replay.journal import Event, Row
from mq9.client.replay.unordered_journal import discard_incomplete_order, restore_markers
from mq9.client.runs.task_link import TaskLink
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.protocol.repairs import REPAIR, RUN

# A larger value becomes an object. Each later run loads all rows, but an object only if needed.
INLINE_BYTES_MAX: Final = 128 * 1024
BYTES_TYPES: Final = (bytes, bytearray, memoryview)  # A row has such a result in base64.


class StepStore:
    """The rows of the task `name`, which is in the mailbox of `link`."""

    def __init__(self, link: TaskLink, name: str, *, is_earlier_task: bool = False) -> None:
        """Create the store.

        With `is_earlier_task`, sealed rows belong to another task of the same caller.
        """
        self.name = name
        self._is_earlier_task = is_earlier_task
        self.rows: list[Row] = []  # The rows that the broker has stored.
        self.has_time = False  # A reply has told the time of the broker.
        self.round = 0  # How often a retry has dropped rows.
        self.has_corrected_input = False  # The rows can have an answer for another input.
        self.corrected_at = 0  # The number of the last row before the latest corrected input.
        self.retried_at = 0  # The number of the last row before the latest retry.
        self._link = link
        # The broker's clock minus the monotonic one. The local clock serves until the first reply.
        self._offset_ms = time.time() * 1000 - time.monotonic() * 1000

    def now_ms(self) -> int:
        """Return the current time on the broker's clock."""
        return round(time.monotonic() * 1000 + self._offset_ms)

    def on_reply(self, reply: dict[str, Any]) -> None:
        """Adjust `now_ms` to the time in a reply of the broker, and note a pause of delivery."""
        self._offset_ms = reply["now_ms"] - time.monotonic() * 1000
        self.has_time = True
        self._link.note_pause(reply)

    async def load(self) -> list[Row]:
        """Load all rows, and return them in their order."""
        rows: list[Row] = []
        after = None
        while True:
            fields = {"after": after, "values": True, "repairs": self._link.is_sealed or None}
            reply = await self._link.read("TASK.STEPS", self.name, fields)
            rows += msgspec.convert(reply.get("steps") or [], list[Row])
            if not (after := reply.get("next")):
                break
        if self._link.is_sealed:
            rows = _rows_for_sealed_task(rows)
        self.round = reply.get("round") or 0
        self.retried_at = reply.get("retried_at") or 0
        self.has_corrected_input = bool(reply.get("corrected"))
        self.corrected_at = reply.get("corrected_at", 0)
        self.rows = rows
        self.on_reply(reply)
        if self._link.is_sealed and not self._is_earlier_task:
            # The replay relies on the events of all rows, so each seal is checked before it starts.
            for row in rows:
                row.value = await self.value(row)
                row.object = False
                row.is_own = True
        discard_incomplete_order(rows)
        restore_markers(rows)
        return rows

    def is_continued_by(self, reply: dict[str, Any]) -> bool:
        """Return whether a TASK.STEPS reply has only the last known row, and no new retry."""
        retries = reply.get("round") or 0, reply.get("retried_at") or 0
        numbers = [each["number"] for each in reply.get("steps") or ()]
        is_unchanged = numbers == [self.rows[-1].number] and not reply.get("next")
        return is_unchanged and retries == (self.round, self.retried_at)

    async def value(self, row: Row) -> dict[str, Any]:
        """Return the value of a row. Raises NOT_SEALED unless this agent sealed it for the row."""
        value = await self._link.download_json(row.value) if row.object else row.value
        head, first = self._link.head, self._link.first
        if head is None or row.is_own:
            return value or {}
        sealer = self._link.client.sealer
        sealed_id = "" if self._is_earlier_task else first.sealed_id
        content, sealed = sealer.open_value(
            value, "step", TaskSeal(head.to, sealed_id, sealer.own_name)
        )
        has_its_order = not row.order or row.order == msgspec.convert(
            content.get("order", []), list[Event]
        )
        is_for_this_row = sealed.caller == first.sender and content["row"] == _signed_fields(row)
        if not (is_for_this_row and has_its_order):
            raise error("NOT_SEALED", reason="the value belongs to another step")
        return dict(content)

    def item(self, row: Row) -> dict[str, Any]:
        """Encode a row as an element of the field `steps`."""
        item: dict[str, Any] = {"kind": row.kind}
        if row.name:
            item["name"] = row.name
        if row.key:
            item["key"] = row.key
        if row.place:
            item["place"] = row.place
        if row.ref:
            item["ref"] = row.ref
        if row.error:
            item["error"] = row.error
        if row.order:
            item["order"] = row.order
        head, first, value = self._link.head, self._link.first, row.value
        if head is not None:
            sealer = self._link.client.sealer
            content = exact_json.encode(
                {**(value or {}), "row": _signed_fields(row), "order": row.order}
            )
            value = sealer.seal_value(
                sealer.own_name,
                new_head("step", head.to, new_id(), first.sealed_id, first.sender),
                content,
            )
        if value is not None:
            item["value"] = msgspec.Raw(exact_json.encode(value))
        return item


def _rows_for_sealed_task(loaded: list[Row]) -> list[Row]:
    """Remove from these rows what the worker of a sealed task must not believe of the broker.

    An operator's decision is not sealed, so the broker could forge one. `run` counts, because the
    broker can also repeat a step by withholding its row. `accept` does not: it would let the broker
    give a call the outcome of another. All other rows need their seal.
    """
    rows = []
    for row in loaded:
        if row.kind != REPAIR:
            row.is_own = False
            rows.append(row)
        elif row.name == RUN:
            rows.append(Row(REPAIR, RUN, row.key, number=row.number, is_own=True))
    return rows


def _signed_fields(row: Row) -> Sequence[object]:
    return [row.kind, row.name, row.key, row.place, row.ref]


def result_value(result: Any, name: str) -> dict[str, Any]:
    """Return the value of a row with this result, as a later run reads it.

    `name` is what an error calls the result.
    """
    if isinstance(result, BYTES_TYPES):
        return {"result": base64.b64encode(result).decode(), "bytes": True}
    return {"result": exact_json.decode(encode_json(result, name))}
