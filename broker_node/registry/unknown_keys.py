"""Verifies cards again when the broker gets a key that it lacked at their registration."""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from broker_node.registry.agents import Agent, AgentTable
from broker_node.registry.commits import CommitOf, log_failure
from broker_node.registry.records import Registration, pack
from broker_node.registry.rows import read_registration, size_of
from broker_node.storage.interface import Store, Table
from mq9.common.base.clock import Clock
from mq9.common.config.limits import CARDS_VERIFIED_PER_TICK
from mq9.errors import Mq9Error

Proofs = tuple[str, ...]  # see access/trust.py

_EXAMINED_PER_TICK: Final = 5000  # agents: about a millisecond


class UnknownKeys:
    """The agents whose unknown key may have arrived."""

    def __init__(
        self,
        table: AgentTable,
        store: Store,
        clock: Clock,
        commit_of: CommitOf,
        verify: Callable[[Registration], Proofs],
    ) -> None:
        self._verify = verify
        self.is_closed = False
        self._table = table
        self._store = store
        self._clock = clock
        self._commit_of = commit_of
        self._names: set[str] = set()
        self._unexamined: list[str] = []  # names of agents that may have such a signature

    def add(self, agents: Iterable[Agent]) -> None:
        """Queue the agents that have a signature from an unknown key for verification."""
        self._names.update(agent.name for agent in agents if agent.has_unknown_key)

    def on_new_keys(self) -> None:
        """Queue all agents with an unknown key, because the broker trusts a new one."""
        self._unexamined = list(self._table.by_name)

    def tick(self, is_changing: Callable[[str], bool]) -> None:
        """Verify some cards. Skip agents that are changing, whose new cards get new proofs."""
        self.add(filter(None, map(self._table.by_name.get, self._unexamined[-_EXAMINED_PER_TICK:])))
        del self._unexamined[-_EXAMINED_PER_TICK:]
        for _ in range(min(len(self._names), CARDS_VERIFIED_PER_TICK)):
            agent = self._table.by_name.get(self._names.pop())
            if agent is not None and agent.has_unknown_key and not is_changing(agent.name):
                self._verify_card(agent)

    def _verify_card(self, agent: Agent) -> None:
        commit, registration = self._commit_of(agent.key), read_registration(self._store, agent.key)
        if (
            commit is None
            or registration is None
            or registration.signing_keys != agent.signing_keys
        ):
            return
        proofs = self._verify(registration)
        if proofs != registration.signing_keys:
            commit.batch.put(
                Table.AGENT,
                agent.key,
                pack(agent.key, msgspec.structs.replace(registration, signing_keys=proofs)),
            )
            commit.then(self._on_verified, agent, proofs)

    def _on_verified(self, failure: Mq9Error | None, agent: Agent, proofs: Proofs) -> None:
        log_failure(failure)
        if failure is None and not (agent.gone or self.is_closed):
            agent.signing_keys = proofs
            self._table.resize(agent, size_of(self._store, agent.key), agent.report_bytes)
            self._table.refresh(agent, self._clock.wall_ms())
