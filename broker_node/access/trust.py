"""The keys that the `trust` lines name, and the signer of an agent.

A registration stores *proofs*: the thumbprint of each key that has signed its card, with the user that has presented it. The
signer is looked up when somebody reads the agent. So a removed key stops counting at once, and no row changes.

Each broker downloads the published keys itself. If a download fails, the previous keys of this source stay valid.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import anyio

from broker_node.base.holdings import holds
from broker_node.registry.flatten import card_of, parse_object
from mq9.access.policy import Policy
from mq9.access.principal import OPERATOR_NAME, Principal
from mq9.access.signers import Trust
from mq9.access.tenants import GROUP_PREFIX
from mq9.cards.addresses import ENDPOINTS
from mq9.errors import error
from mq9.limits import ISSUER_KEYS_REFRESH_S, ISSUER_KEYS_RETRY_S, SIGNER_KEYS_PAUSE_S, SIGNER_KEYS_WAITING_MAX
from mq9.shares import Shares

if TYPE_CHECKING:
    from mq9.access.public_keys import PublicKey

log = logging.getLogger("mq9.access")

_TENANTS: Final = f"group:{GROUP_PREFIX}"
_SIGNERS_CACHED: Final = 16_384  # different combinations of keys and users


class Verification(NamedTuple):
    """What is known of the card in one registration."""

    proofs: tuple[str, ...] = ()
    problem: str = ""  # why a card with signatures has no signer
    may_need_key: bool = False  # a download of the keys could change the result


@holds(for_requests="_waiters waiting")
class TrustedKeys:
    """Call `use` with each new access document, and keep `run` running."""

    def __init__(self) -> None:
        self.policy = Policy("")
        self.on_changed: Callable[[], None] = lambda: None  # the same proofs may have other signers
        self.waiting = Shares(SIGNER_KEYS_WAITING_MAX)
        self._waiters: list[tuple[str, Callable[[], None]]] = []
        self._urls: dict[str, str] = {}  # by source
        self._published: dict[str, tuple[PublicKey, ...]] = {}  # by source; missing before the first download
        self._keys: list[PublicKey] = []
        self._lines: dict[str, list[Trust]] = {}  # by thumbprint
        self._signers: dict[tuple[str, ...], tuple[str, ...]] = {}  # by proofs
        self._is_wanted = anyio.Event()

    def use(self, policy: Policy | None) -> None:
        """The access document has changed."""
        self.policy = policy or Policy("")
        self._urls = {line.source: line.url for line in self.policy.signers.trusted if line.url}
        self._published = {source: keys for source, keys in self._published.items() if source in self._urls}
        self._index()
        if self.is_incomplete:
            self.request_download()

    def _index(self) -> None:
        self._keys, self._lines, self._signers = [], {}, {}
        for line in self.policy.signers.trusted:
            for key in self._published.get(line.source, line.keys):
                self._keys.append(key)
                self._lines.setdefault(key.thumbprint, []).append(line)
        self.on_changed()

    # --- Cards ----------------------------------------------------------------------------------------------------

    def verify(self, body: dict[str, Any], name: str, mailbox: str, presenter: str) -> Verification:
        """Verify the card in the body of a registration. `presenter` is a user, or `peer:NAME`."""
        card = body if body.get("signatures") else card_of(body)
        if card is None or not card.get("signatures"):
            return Verification()
        if not self._has_line_for(presenter):
            return Verification(problem="no trust line of the access document applies to this user")
        from mq9.cards.signatures import Binding, verify  # noqa: PLC0415  # its libraries take long to import

        tenant = name.partition(".")[0]
        prefix = f"{tenant}." if _TENANTS + tenant in self._grantees(presenter) else ""
        verdict = verify(card, Binding(name, mailbox), self._keys, is_body=card is body, prefix=prefix)
        proofs = tuple(f"{thumbprint} {presenter}" for thumbprint in verdict.thumbprints)
        problem = "the trust line of the signer does not have this user in from=" if proofs else verdict.problem
        return Verification(proofs, "" if self.signers_of(proofs) else problem, verdict.may_need_key and bool(self._urls))

    def signer_of(self, proofs: tuple[str, ...]) -> str:
        """The first signer of an agent; empty if it is not verified."""
        return next(iter(self.signers_of(proofs)), "") if proofs else ""

    def signer_of_item(self, item: dict[str, Any], peer: str) -> str:
        """The signer of an agent in the reply of another cluster, by the keys of this one."""
        presenter = f"peer:{peer}"
        body = parse_object(str(item.get("agent_info"))) if self._has_line_for(presenter) else None
        if body is None or item.get("agent_card") != card_of(body) or any(item.get(key) != body.get(key) for key in ENDPOINTS):
            return ""  # callers read these copies, and not `agent_info`
        return self.signer_of(self.verify(body, str(item.get("name")), str(item.get("mailbox")), presenter).proofs)

    def signers_of(self, proofs: tuple[str, ...]) -> tuple[str, ...]:
        """All signers of an agent, by the present lines and keys."""
        signers = self._signers.get(proofs)
        if signers is None:
            if len(self._signers) >= _SIGNERS_CACHED:
                self._signers.clear()
            pairs = [proof.split(" ", 1) for proof in proofs]
            lines = (line for key, presenter in pairs for line in self._lines.get(key, ()) if self._permits(line, presenter))
            signers = self._signers[proofs] = tuple(line.signer for line in lines)
            if any(key not in self._lines for key, _ in pairs):
                self.request_download()  # the previous leader of the agent may have had newer keys
        return signers

    def _has_line_for(self, presenter: str) -> bool:
        return any(self._permits(line, presenter) for line in self.policy.signers.trusted)

    def _permits(self, line: Trust, presenter: str) -> bool:
        return presenter == OPERATOR_NAME or not line.presenters.isdisjoint(self._grantees(presenter))

    def _grantees(self, presenter: str) -> set[str]:
        """Peers and tenants have names of their own, so a copy of any card would fit there. They do not belong to `anyone`."""
        grantees = Principal(presenter, self.policy.identities.groups_of(presenter) or frozenset()).grantees
        return grantees - {"anyone"} if any(each.startswith(("peer:", _TENANTS)) for each in grantees) else grantees

    # --- Published keys -------------------------------------------------------------------------------------------

    @property
    def is_incomplete(self) -> bool:
        """Whether the keys of a source have never arrived."""
        return len(self._published) < len(self._urls)

    def request_download(self) -> None:
        """Let `run` download all published keys soon."""
        if self._urls:
            self._is_wanted.set()

    def after_download(self, account: str, resume: Callable[[], None]) -> None:
        """Call `resume` after the next download. Raises LIMIT_EXCEEDED."""
        if not self.waiting.has_room(account):
            raise error("LIMIT_EXCEEDED", reason=f"{self.waiting.used} registrations are waiting for the keys of signers")
        self.waiting.add(account)
        self._waiters.append((account, resume))
        self._is_wanted.set()

    async def run(self) -> None:
        """Download the keys regularly and on request, until the task is cancelled. Without a URL, it only waits."""
        while True:
            interval_s = ISSUER_KEYS_RETRY_S if self.is_incomplete else ISSUER_KEYS_REFRESH_S
            with anyio.move_on_after(interval_s if self._urls else None):
                await self._is_wanted.wait()
            from broker_node.access.oauth import download_keys  # noqa: PLC0415  # its libraries take long to import

            await self.refresh(download_keys)
            await anyio.sleep(SIGNER_KEYS_PAUSE_S)  # so that clients cannot cause many downloads

    async def refresh(self, download: Callable[[str], Awaitable[bytes]]) -> None:
        """Download all published keys now, and continue the registrations that have waited for this."""
        waiters, self._waiters, self._is_wanted = self._waiters, [], anyio.Event()
        async with anyio.create_task_group() as tasks:
            for source, url in self._urls.items():
                tasks.start_soon(self._load, source, url, download)
        for account, resume in waiters:
            self.waiting.add(account, -1)
            try:
                resume()
            except Exception:  # a bug in one command must not end the broker
                log.exception("a bug in a registration")
            await anyio.lowlevel.checkpoint()

    async def _load(self, source: str, url: str, download: Callable[[str], Awaitable[bytes]]) -> None:
        from mq9.access.public_keys import keys_in_set, keys_of_did  # noqa: PLC0415  # its libraries take long to import

        shown = source.partition("?")[0]
        try:
            document = await download(url)
            keys = keys_of_did(source, document) if source.startswith("did:") else keys_in_set(document)
        except Exception as failure:  # noqa: BLE001  # the host may send anything, and agents still need the previous keys
            log.warning("cannot load the keys of %s: %s %s", shown, type(failure).__name__, failure)
            return
        if source in self._urls and keys != self._published.get(source):
            log.info("loaded %d keys of %s", len(keys), shown)
            self._published[source] = keys
            self._index()
