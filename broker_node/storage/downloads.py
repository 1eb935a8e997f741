"""Downloads of archived messages: which object the broker reads next, and who waits for it.

All requests that need an object share its download. Each user has a share of the places, and users
are served round-robin, so that one user hardly delays the others (mq9/common/base/shares.py).
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from broker_node.base.holdings import holds
from mq9.common.base.shares import RoundRobinQueue, Shares
from mq9.common.config.limits import ARCHIVE_DOWNLOADS_MAX, ARCHIVE_DOWNLOADS_WAITING_MAX
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.storage.archive import Block, ObjectStore

OnLoaded = Callable[[Mq9Error | None], None]


class _Download:
    """An object that is read now or later. `waiting` has the requests of each account."""

    __slots__ = ("block", "is_started", "waiting")

    def __init__(self, block: Block) -> None:
        self.block = block
        self.is_started = False
        self.waiting: dict[str, list[OnLoaded]] = {}


@holds(for_requests="_downloads _queue _places _running")
class Downloads:
    """The downloads of one broker."""

    def __init__(
        self,
        objects: ObjectStore,
        on_read: Callable[[Block, Mq9Error | None, bytes], Mq9Error | None],
    ) -> None:
        """`on_read` gets a block's content or an error, and returns the error for the requests."""
        self._objects = objects
        self._on_read = on_read
        self._downloads: dict[str, _Download] = {}  # by URL
        self._queue: RoundRobinQueue[_Download] = RoundRobinQueue()
        self._places = Shares(ARCHIVE_DOWNLOADS_WAITING_MAX)
        self._running = 0

    def load(self, block: Block, done: OnLoaded, account: str) -> None:
        """Download the content of a block for this account."""
        download = self._downloads.get(block.object) or _Download(block)
        if account not in download.waiting:
            if not self._places.has_capacity(account):
                reason = "too many archived messages are being read, retry"
                done(error("UNAVAILABLE", reason=reason))
                return
            self._places.add(account)
            self._downloads[block.object] = download
            if not download.is_started:
                # Queue it again if other accounts wait for it already: they may be served later.
                self._queue.add(account, download)
        download.waiting.setdefault(account, []).append(done)
        self._start()

    def close(self) -> None:
        """Fail all waiting requests, because the broker stops."""
        for download in list(self._downloads.values()):
            self._finish(download, error("UNAVAILABLE", reason="the broker is stopping"))

    def _start(self) -> None:
        while self._running < ARCHIVE_DOWNLOADS_MAX and len(self._queue):
            download = self._queue.take()
            if not download.is_started:
                download.is_started = True
                self._running += 1
                self._objects.read(
                    download.block.object, download.block.size, partial(self._on_end, download)
                )

    def _on_end(self, download: _Download, failure: Mq9Error | None, data: bytes) -> None:
        self._running -= 1
        self._finish(download, self._on_read(download.block, failure, data))
        self._start()

    def _finish(self, download: _Download, failure: Mq9Error | None) -> None:
        del self._downloads[download.block.object]
        for account, waiting in download.waiting.items():
            self._places.add(account, -1)
            for done in waiting:
                done(failure)
