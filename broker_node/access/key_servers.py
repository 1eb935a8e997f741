"""Downloads the keys that signers publish.

Each source has its own task, so a slow one delays no other.

Each broker downloads the keys itself. If a download fails, the previous keys of this source stay
valid.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import anyio

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    ISSUER_KEYS_REFRESH_S,
    ISSUER_KEYS_RETRY_S,
    SIGNER_KEYS_PAUSE_S,
    SIGNER_KEYS_WAIT_S,
    SIGNER_KEYS_WAITING_MAX,
)
from mq9.errors import error

if TYPE_CHECKING:
    from mq9.access.public_keys import PublicKey

log = logging.getLogger("mq9.access")

Download = Callable[[str], Awaitable[bytes]]
# gets whether it is the last one, and returns whether the wait is over
Attempt = Callable[[bool], bool]


@dataclass(slots=True, eq=False)
class Source:
    """The URL of a key set, or a `did:web`."""

    name: str  # as in the `trust` line
    url: str
    keys: tuple[PublicKey, ...] | None = None  # None before the first successful download
    problem: str = ""  # of the last download
    downloads: int = 0  # that have begun
    is_wanted: anyio.Event = field(default_factory=anyio.Event)


@dataclass(slots=True, eq=False)
class _Waiter:
    account: str
    attempt: Attempt
    downloads: dict[Source, int]  # it waits for the end of the download with this number
    timer: Cancellable | None = None


@holds(for_requests="_waiters waiting")
class KeyServers:
    """Downloads the published keys of signers.

    Keep `run` running. `on_keys` is called when the keys of a source have changed.
    """

    def __init__(self, hooks: LoopHooks, on_keys: Callable[[], None]) -> None:
        self.sources: dict[str, Source] = {}  # by name
        self.waiting = Shares(SIGNER_KEYS_WAITING_MAX)
        self._hooks = hooks
        self._on_keys = on_keys
        self._waiters: dict[_Waiter, None] = {}
        self._has_changed = anyio.Event()

    def use(self, urls: dict[str, str]) -> None:
        """Follow these sources from now on."""
        for name in self.sources.keys() - urls.keys():
            self.sources[name].is_wanted.set()  # so that its task ends
        self.sources = {
            name: self.sources.get(name) or Source(name, url) for name, url in urls.items()
        }
        self._has_changed.set()

    def request_download(self) -> None:
        """Let `run` download all published keys soon."""
        for source in self.sources.values():
            source.is_wanted.set()

    def wait(self, account: str, sources: Iterable[Source], attempt: Attempt) -> None:
        """Call `attempt` whenever keys arrive.

        The last call comes when all these sources have replied, or after SIGNER_KEYS_WAIT_S.

        Raises LIMIT_EXCEEDED.
        """
        if not self.waiting.has_capacity(account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{self.waiting.used} registrations are waiting for the keys of signers",
            )
        self.waiting.add(account)
        waiter = _Waiter(account, attempt, {source: source.downloads + 1 for source in sources})
        waiter.timer = self._hooks.call_later(
            SIGNER_KEYS_WAIT_S, lambda: self._attempt(waiter, is_last=True)
        )
        self._waiters[waiter] = None
        for source in waiter.downloads:
            source.is_wanted.set()

    def _attempt(self, waiter: _Waiter, *, is_last: bool) -> None:
        if waiter not in self._waiters:
            return
        try:
            is_over = waiter.attempt(is_last) or is_last
        except Exception:  # a bug in one command must not end the broker
            log.exception("a bug in a registration")
            is_over = True
        if is_over:
            del self._waiters[waiter]
            self.waiting.add(waiter.account, -1)
            if waiter.timer is not None:
                waiter.timer.cancel()

    async def run(self, download: Download | None = None) -> None:
        """Download the keys regularly and on request, until the task is cancelled.

        Without a source, it only waits.
        """
        followed: set[Source] = set()
        async with anyio.create_task_group() as tasks:
            while True:
                self._has_changed = anyio.Event()
                for source in set(self.sources.values()) - followed:
                    tasks.start_soon(self._follow, source, download or _download)
                followed = set(self.sources.values())
                await self._has_changed.wait()

    async def _follow(self, source: Source, download: Download) -> None:
        while self.sources.get(source.name) is source:
            await self.load(source, download)
            await anyio.sleep(SIGNER_KEYS_PAUSE_S)  # so that clients cannot cause many downloads
            with anyio.move_on_after(
                ISSUER_KEYS_RETRY_S if source.problem else ISSUER_KEYS_REFRESH_S
            ):
                await source.is_wanted.wait()

    async def load(self, source: Source, download: Download) -> None:
        """Download the keys of one source now, and continue the waiting registrations."""
        source.downloads += 1
        source.is_wanted = anyio.Event()
        keys, problem = await _read(source, download)
        shown = source.name.partition("?")[0]
        problem = problem and f"cannot use the keys of {shown}: {problem}"
        if problem and problem != source.problem:
            log.warning("%s", problem)
        has_changed = keys != source.keys
        source.keys, source.problem = keys, problem
        if has_changed:
            log.info("loaded %d keys of %s", len(keys or ()), shown)
            self._on_keys()
        for waiter in list(self._waiters):
            if waiter.downloads.get(source, 0) <= source.downloads:
                waiter.downloads.pop(source, None)
            if has_changed or not waiter.downloads:
                self._attempt(waiter, is_last=not waiter.downloads)
                await anyio.lowlevel.checkpoint()


async def _download(url: str) -> bytes:
    from broker_node.access.oauth import download_keys  # noqa: PLC0415  # its libraries take long to import

    return await download_keys(url)


async def _read(source: Source, download: Download) -> tuple[tuple[PublicKey, ...] | None, str]:
    """The keys that count from now on, and the problem.

    With a document without keys, a signer withdraws all of them.
    """
    from mq9.access.public_keys import UNSUPPORTED, keys_in_set, keys_of_did  # noqa: PLC0415  # its libraries take long to import

    try:
        document = await download(source.url)
        keys = (
            keys_of_did(source.name, document)
            if source.name.startswith("did:")
            else keys_in_set(document)
        )
    except Exception as failure:  # noqa: BLE001  # the host may send anything, and agents still need the previous keys
        return source.keys, f"{type(failure).__name__} {failure}".replace(
            source.url, "its URL"
        ).strip()[:200]
    where = " in assertionMethod" if source.name.startswith("did:") else ""
    return keys, "" if keys else f"its document has{where} {UNSUPPORTED}"
