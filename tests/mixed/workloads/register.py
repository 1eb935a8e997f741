"""One key of a bucket as a register with compare-and-set, and the check that its history is linearizable.

Each value names its writer and the revision that it replaces. So the revisions give the only possible order of the writes, and
the history is linearizable if this order agrees with real time.
"""

import asyncio
import base64
import json
import math
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise
from typing import Any, Final

import nats.errors

from tests.mixed.cluster import BROKERS
from tests.mixed.history import FAILURES, now
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import Context, Workload

WRONG_REVISION: Final = 10071
TIMEOUT_S: Final = 5
LATE_REPLY_S: Final = 25  # longer than every pause of a broker


@dataclass
class Operation:
    """A read, or a write that expects a revision. A write without an end has an unknown outcome."""

    begin_s: float
    end_s: float = math.inf
    value: str = ""
    # that it has read or written; 0: there is no such key. None: no reply, or a refusal
    revision: int | None = None
    expected: int | None = None  # None: a read

    @property
    def is_refused(self) -> bool:
        return self.revision is None and self.end_s < math.inf


def check_register(
    verdict: Verdict, subject: str, operations: list[Operation], floor: int = 1
) -> None:
    """`floor` is a revision that was confirmed before all these operations."""
    writes = {each.value: each for each in operations if each.expected is not None}
    values: dict[int, set[str]] = defaultdict(set)
    for each in operations:
        if each.revision:
            values[each.revision].add(each.value)
    stored = set().union(*values.values())
    verdict.report(
        subject,
        Kind.LOST,
        "two values with one revision",
        (r for r, found in values.items() if len(found) > 1),
    )
    skipped = (
        (a, b)
        for a, b in pairwise(sorted(values))
        if any(writes[value].expected != a for value in values[b] & writes.keys())
    )
    verdict.report(
        subject, Kind.LOST, "the second revision has not replaced the first one", skipped
    )
    verdict.report(subject, Kind.WRONG, "stale", _stale(operations, floor))
    refused = [each for each in operations if each.is_refused]
    verdict.report(
        subject,
        Kind.WRONG,
        "refused, but stored",
        (each for each in refused if each.value in stored),
    )
    # A write with an unknown outcome can explain a refusal. Only a later read shows whether it has happened.
    last_read_s = max((each.begin_s for each in operations if each.expected is None), default=0)
    replaced_s = {writes[value].expected: writes[value].begin_s for value in stored & writes.keys()}
    needless = (
        each
        for each in refused
        if each.end_s < min(last_read_s, replaced_s.get(each.expected, math.inf))
    )
    verdict.report(subject, Kind.WRONG, "refused, although the revision was the latest", needless)


def _stale(operations: list[Operation], floor: int) -> list[str]:
    """The operations that have seen less than one that had ended before they began."""
    done = [(each, each.revision) for each in operations if each.revision is not None]
    events = [
        (time_s, is_end, index)
        for index, (each, _) in enumerate(done)
        for is_end, time_s in enumerate((each.begin_s, each.end_s))
    ]
    newest, stale = floor, []
    for _, is_end, index in sorted(events):
        operation, revision = done[index]
        if is_end:
            newest = max(newest, revision)
        elif revision < newest + (operation.expected is not None):
            stale.append(f"{operation} after revision {newest}")
    return stale


class Register(Workload):
    """Two writers compete. Each broker also has a reader that stays with it, and asks it even while it stands still."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._bucket = self.named("register")
        self._key = f"$KV.{self._bucket}.x"
        self._written = self.ledger("kv compare-and-set")  # the revisions
        self._operations: list[Operation] = []  # since the last restore
        self._floor = 1

    @property
    def mailbox(self) -> str:
        return f"$js.KV_{self._bucket}"

    async def prepare(self) -> None:
        bucket = (
            await self.clients.streams[0]
            .jetstream()
            .create_key_value(bucket=self._bucket, history=1, direct=True)
        )
        self._floor = await bucket.put("x", b"first")

    async def run(self) -> None:
        await asyncio.gather(
            *map(self._write, self.clients.streams[:2]), *map(self._read_from, range(len(BROKERS)))
        )

    async def _read(self, connection: Any, *, is_direct: bool, timeout_s: float = TIMEOUT_S) -> int:
        begin_s, revision, value = now(), 0, b""
        if is_direct:
            reply = await connection.request(
                f"$JS.API.DIRECT.GET.KV_{self._bucket}.{self._key}", b"", timeout=timeout_s
            )
            if (status := reply.headers.get("Status")) is None:
                revision, value = int(reply.headers["Nats-Sequence"]), reply.data
            elif status != "404":
                raise nats.errors.Error(reply.headers)
        else:
            body = json.dumps({"last_by_subj": self._key}).encode()
            fields = json.loads(
                (
                    await connection.request(
                        f"$JS.API.STREAM.MSG.GET.KV_{self._bucket}", body, timeout=timeout_s
                    )
                ).data
            )
            if "error" not in fields:
                revision, value = (
                    fields["message"]["seq"],
                    base64.b64decode(fields["message"]["data"]),
                )
            elif fields["error"]["code"] != 404:
                raise nats.errors.Error(fields["error"])
        self._operations.append(Operation(begin_s, now(), value.decode(), revision))
        self.history.confirmed(
            "kv read", begin_s, round=self.context.number, revision=revision, value=value.decode()
        )
        return revision

    async def _write(self, connection: Any) -> None:
        async for tick in self.ticks(0.4):
            await self.history.insist(
                self._written.operation,
                partial(self._compare_and_set, connection, is_direct=tick % 2 == 0),
            )

    async def _compare_and_set(self, connection: Any, *, is_direct: bool) -> None:
        expected, number = (
            await self._read(connection, is_direct=is_direct),
            next(self._written.numbers),
        )
        if self.context.is_sabotaged:
            await connection.request(self._key, b"unknown to the checker", timeout=TIMEOUT_S)
        self._operations.append(
            write := Operation(now(), value=f"{number} replaces {expected}", expected=expected)
        )
        headers = {"Nats-Expected-Last-Subject-Sequence": str(expected)}
        fields = json.loads(
            (
                await connection.request(
                    self._key, write.value.encode(), timeout=TIMEOUT_S, headers=headers
                )
            ).data
        )
        if "error" not in fields:
            write.revision = fields["seq"]
        elif fields["error"].get("err_code") != WRONG_REVISION:
            raise nats.errors.Error(fields["error"])
        write.end_s = now()
        self.confirm(self._written, number, write.begin_s, write.revision or expected)

    async def _read_from(self, broker: int) -> None:
        connection, ticks = None, count()

        async def read(connection: Any) -> None:
            with suppress(*FAILURES):
                await self._read(connection, is_direct=next(ticks) % 2 == 0, timeout_s=LATE_REPLY_S)

        async for _ in self.ticks(0.6):
            if connection is not None and connection.is_connected:
                self.clients.spawn(read(connection))
            elif self.cluster.brokers[BROKERS[broker]].running:
                options = {
                    "allow_reconnect": False,
                    "max_reconnect_attempts": 1,
                    "ping_interval": 120,
                }
                with suppress(*FAILURES):
                    connection = await self.clients.nats(self.cluster.urls(broker)[:1], **options)

    def on_restored(self, since_s: float) -> None:
        earlier = Verdict()
        check_register(earlier, self._bucket, self._operations, self._floor)
        self.history.accept(earlier)
        super().on_restored(since_s)
        self._operations, self._floor = [], max([self._floor, *self._written.values()])

    async def inspect(self, verdict: Verdict) -> None:
        await self._read(self.clients.streams[0], is_direct=False)
        check_register(verdict, self._bucket, self._operations, self._floor)
