"""The keys that the `trust` lines name, and the signer of an agent.

A registration stores *proofs*: the thumbprint of each key that has signed its card, with the user
that has presented it. The signer is looked up when somebody reads the agent. So a removed key stops
counting at once, and no row changes.

If a signature is from no known key, the registration has a proof with the thumbprint UNKNOWN_KEY.
The registry verifies such cards again when a key arrives.
"""

import logging
from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker_node.access.key_servers import KeyServers, Source
from broker_node.access.rules.policy import Policy
from broker_node.access.rules.principal import OPERATOR_NAME, Principal
from broker_node.access.rules.signers import Trust
from broker_node.base.loop_hooks import LoopHooks
from broker_node.registry.flatten import card_of, parse_object
from broker_node.registry.records import UNKNOWN_KEY, Registration
from mq9.access.tenants import GROUP_PREFIX
from mq9.cards.addresses import ENDPOINTS

if TYPE_CHECKING:
    from mq9.access.public_keys import PublicKey

log = logging.getLogger("mq9.access")

_TENANTS: Final = f"group:{GROUP_PREFIX}"
# begins a proof with `Verdict.choice`: the first card of an agent decides what its signature leaves
# open
_CHOICE: Final = "="
_SIGNERS_CACHED: Final = 16_384  # different combinations of keys and users


class Verification(NamedTuple):
    """What is known of the card in one registration."""

    proofs: tuple[str, ...] = ()
    problem: str = ""  # why a card with signatures has no signer
    may_need_key: bool = False  # a download of the keys could change the result


class TrustedKeys:
    """The keys that the `trust` lines name, which verify agent cards.

    Call `use` with each new access document, and keep `servers.run` running.
    """

    def __init__(self, hooks: LoopHooks) -> None:
        self.policy = Policy("")
        self.servers = KeyServers(hooks, self._index)
        self.on_new_keys: Callable[[], None] = lambda: None  # cards without a signer may have one
        self._keys: list[PublicKey] = []
        self._lines: dict[str, list[Trust]] = {}  # by thumbprint
        self._signers: dict[tuple[str, ...], tuple[str, ...]] = {}  # by proofs

    def use(self, policy: Policy | None) -> None:
        """Use the `trust` lines of a new access document."""
        self.policy = policy or Policy("")
        self.servers.use(
            {line.source: line.url for line in self.policy.signers.trusted if line.url}
        )
        self._index()
        for line, problem in self.policy.signers.unclear:
            log.warning(
                "only a part of line %d of the access document counts: %s", line.number, problem
            )

    def _index(self) -> None:
        before = self._permissions()
        self._keys, self._lines, self._signers = [], {}, {}
        for line in self.policy.signers.trusted:
            for key in (self.servers.sources[line.source].keys or ()) if line.url else line.keys:
                self._keys.append(key)
                self._lines.setdefault(key.thumbprint, []).append(line)
        if self._permissions() - before:
            self.on_new_keys()

    def _permissions(self) -> set[tuple[str, frozenset[str]]]:
        return {
            (thumbprint, line.presenters)
            for thumbprint, lines in self._lines.items()
            for line in lines
        }

    @property
    def problem(self) -> str:
        """Why a `trust` or `require` line does not do what it says; empty if all do."""
        of_lines = (
            f"line {line.number} of the access document: {problem}"
            for line, problem in self.policy.signers.unclear
        )
        of_sources = (source.problem for source in self.servers.sources.values() if source.problem)
        return next(chain(of_sources, of_lines), "")

    def sources_for(self, presenter: str) -> list[Source]:
        """The published keys that count for the cards of this user."""
        lines = (
            line
            for line in self.policy.signers.trusted
            if line.url and self._permits(line, presenter)
        )
        return [self.servers.sources[line.source] for line in lines]

    # --- Cards ------------------------------------------------------------------------------------

    def verify(
        self,
        body: dict[str, Any],
        name: str,
        mailbox: str,
        presenter: str,
        earlier: tuple[str, ...] = (),
    ) -> Verification:
        """Verify the card in the body of a registration. `presenter` is a user, or `peer:NAME`.

        `earlier`: the proofs of the registration that this one replaces.
        """
        card = body if body.get("signatures") else card_of(body)
        if card is None or not card.get("signatures"):
            return Verification()
        if not self._has_line_for(presenter):
            return Verification(
                (f"{UNKNOWN_KEY} {presenter}",),
                "no trust line of the access document applies to this user",
            )
        from mq9.cards.signatures import UNCOVERED, Binding, verify  # noqa: PLC0415  # its libraries take long to import

        tenant = name.partition(".")[0]
        prefix = f"{tenant}." if _TENANTS + tenant in self._grantees(presenter) else ""
        verdict = verify(
            card, Binding(name, mailbox), self._keys, is_body=card is body, prefix=prefix
        )
        proofs = tuple(f"{thumbprint} {presenter}" for thumbprint in verdict.thumbprints)
        problem = (
            "the trust line of the signer does not have this user in from="
            if proofs
            else verdict.problem
        )
        if verdict.choice is not None:
            signed, security = _CHOICE + verdict.choice[0], verdict.choice[1]
            first = next(
                (each for each in earlier if each.startswith(f"{signed} ")), f"{signed} {security}"
            )
            proofs, problem = (
                ((*proofs, first), problem) if first.endswith(security) else ((first,), UNCOVERED)
            )
        if verdict.may_need_key:
            proofs += (f"{UNKNOWN_KEY} {presenter}",)
            problem += next(
                (
                    f"; the broker {each.problem}"
                    for each in self.sources_for(presenter)
                    if each.problem
                ),
                "",
            )
        return Verification(
            proofs, "" if self.signers_of(proofs) else problem, verdict.may_need_key
        )

    def verify_again(self, registration: Registration) -> tuple[str, ...]:
        """The proofs of a registration with an unknown key, by the present keys."""
        *earlier, unknown = registration.signing_keys
        body = parse_object(registration.body.decode()) or {}
        result = self.verify(
            body, registration.name, registration.mailbox, unknown.partition(" ")[2], tuple(earlier)
        )
        return tuple(dict.fromkeys((*earlier, *result.proofs)))

    def signer_of(self, proofs: tuple[str, ...]) -> str:
        """The first signer of an agent; empty if it is not verified."""
        return next(iter(self.signers_of(proofs)), "") if proofs else ""

    def signer_of_item(self, item: dict[str, Any], peer: str) -> str:
        """The signer of an agent in the reply of another cluster, by the keys of this one."""
        presenter = f"peer:{peer}"
        body = parse_object(str(item.get("agent_info"))) if self._has_line_for(presenter) else None
        if (
            body is None
            or item.get("agent_card") != card_of(body)
            or any(item.get(key) != body.get(key) for key in ENDPOINTS)
        ):
            return ""  # callers read these copies, and not `agent_info`
        return self.signer_of(
            self.verify(body, str(item.get("name")), str(item.get("mailbox")), presenter).proofs
        )

    def signers_of(self, proofs: tuple[str, ...]) -> tuple[str, ...]:
        """All signers of an agent, by the present lines and keys."""
        signers = self._signers.get(proofs)
        if signers is None:
            if len(self._signers) >= _SIGNERS_CACHED:
                self._signers.clear()
            pairs = [proof.split(" ", 1) for proof in proofs]
            lines = (
                line
                for key, presenter in pairs
                for line in self._lines.get(key, ())
                if self._permits(line, presenter)
            )
            signers = self._signers[proofs] = tuple(line.signer for line in lines)
            if any(
                key not in self._lines and not key.startswith((UNKNOWN_KEY, _CHOICE))
                for key, _ in pairs
            ):
                # the previous leader of the agent may have had newer keys
                self.servers.request_download()
        return signers

    def _has_line_for(self, presenter: str) -> bool:
        return any(self._permits(line, presenter) for line in self.policy.signers.trusted)

    def _permits(self, line: Trust, presenter: str) -> bool:
        return presenter == OPERATOR_NAME or not line.presenters.isdisjoint(
            self._grantees(presenter)
        )

    def _grantees(self, presenter: str) -> set[str]:
        """Return the grantees whose lines apply to the presenter of a card.

        Peers and tenants do not belong to `anyone`: they have names of their own, so a copy of any
        card would fit there.
        """
        grantees = Principal(
            presenter, self.policy.identities.groups_of(presenter) or frozenset()
        ).grantees
        return (
            grantees - {"anyone"}
            if any(each.startswith(("peer:", _TENANTS)) for each in grantees)
            else grantees
        )
