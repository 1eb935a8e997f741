"""Sends changes of in-sync sets to the meta service. Simultaneous changes share one request."""

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.cluster")

OnResult = Callable[[meta.IsrChange, meta.SlotResult | None], None]


class Session(Protocol):
    """The session of this broker with the meta service."""

    node: str
    incarnation: int
    client: MetaClient


class IsrClient:
    """Keeps one request in flight, and collects the changes for the next one meanwhile."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._pending: list[tuple[meta.IsrChange, OnResult]] = []
        self._task: asyncio.Task[None] | None = None

    def request(self, change: meta.IsrChange, on_result: OnResult) -> None:
        """Request a change. `on_result` gets its result later, or None if that is unknown."""
        self._pending.append((change, on_result))
        if self._task is None:
            self._task = asyncio.ensure_future(self._send_all())

    async def _send_all(self) -> None:
        try:
            while self._pending:
                pending, self._pending = self._pending, []
                results = await self._send([change for change, _ in pending])
                for index, (change, on_result) in enumerate(pending):
                    on_result(change, results[index] if results else None)
        except Exception:  # A bug in one leader must not stop the requests of the others.
            log.exception("a bug after a change of in-sync sets")
        finally:
            self._task = None

    async def _send(self, changes: list[meta.IsrChange]) -> list[meta.SlotResult]:
        """Return one result for each change, or an empty list if the request has failed."""
        session = self._session
        request = meta.AlterIsrRequest(
            node=session.node, incarnation=session.incarnation, changes=changes
        )
        try:
            return list((await session.client.alter_isr(request)).results)
        except Mq9Error as failure:
            log.warning("the meta service did not change in-sync sets: %s", failure)
            return []

    def close(self) -> None:
        """Drop all requests without a result."""
        self._pending.clear()
        if self._task is not None:
            self._task.cancel()
