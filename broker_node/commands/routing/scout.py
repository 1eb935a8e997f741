"""Searches the registry for a partition that routes a task again, with its author's grants."""

import random
from collections.abc import Callable

from broker_node.base.coroutines import wait
from broker_node.base.subjects import COMMAND_PREFIX
from broker_node.commands.all_brokers import Uses
from broker_node.commands.forwardable import NullClient
from broker_node.commands.request import Broker, Request
from broker_node.commands.routing.chooser import AgentChooser, Purpose
from broker_node.commands.routing.leaders import ask_pin, read_loads
from broker_node.commands.routing.need import AgentNeed
from broker_node.mailbox.routing.pins import Stay
from broker_node.mailbox.shared.survey import AgentPresence, Load, RerouteQuery, Survey
from broker_node.registry.fit.query import Fit, FitQuery
from mq9.common.config.limits import ROUTING_COMPARED_MAX
from mq9.errors import Forbidden, Mq9Error
from mq9.protocol.options import NO_OPTIONS


class RegistryScout:
    """Implements the `Scout` that mailboxes use, with the registries of all brokers."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    async def presence(self, question: RerouteQuery) -> AgentPresence:
        """Return whether the task's agent is registered, and for how long it has been absent."""
        # An alternative that the caller has named has no card.
        if not question.agent:
            return AgentPresence()
        uses: Uses = await wait(self._broker.cluster.look_up, question.agent)
        mailbox, absent_ms = uses.card or ("", None)
        if mailbox != question.mailbox:
            return AgentPresence(is_registered=False, successor=uses.successor)
        return AgentPresence(absent_ms=absent_ms, successor=uses.successor)

    def find_successor(self, agent: str, done: Callable[[str | Mq9Error], None]) -> None:
        """Pass the name of the agent that has replaced this one to `done`, or "" if none has."""

        def on_uses(uses: Uses | Mq9Error) -> None:
            done(uses if isinstance(uses, Mq9Error) else uses.successor)

        try:
            self._broker.cluster.look_up(agent, on_uses)
        except Mq9Error as failure:
            done(failure)

    async def survey(self, question: RerouteQuery, presence: AgentPresence) -> Survey:
        """Return the agents that fit now, with their loads and that of the task's own mailbox."""
        try:
            chooser = AgentChooser(
                self._request_of(question), self._need_of(question), Purpose.DRY_RUN
            )
        except Forbidden:  # The author may no longer find agents.
            return Survey(Fit(), {})
        succession = chooser.succession()
        if presence.successor:
            named = await succession.named(presence.successor)
            if named.fitting:
                return Survey(named, await self._loads(question, named), is_named=True)

        fit, approved = await succession.find_fit(), None
        # Without the card of the task's agent, any runner-up can look like a certain winner.
        is_doubtful = fit.fitting and fit.match_of(question.agent) is None
        if is_doubtful and self._broker.settings.routing_judge:
            reviewed = await succession.among_remaining()
            if reviewed.is_judged:
                approved = frozenset(each.name for each in reviewed.fitting)
        return Survey(fit, await self._loads(question, fit), approved=approved)

    async def _loads(self, question: RerouteQuery, fit: Fit) -> dict[str, Load]:
        others = [
            each
            for each in fit.fitting
            if each.is_permitted and (not question.among or each.name in question.among)
        ]
        if not fit.is_ordered:
            random.shuffle(others)
        others.sort(key=lambda each: not each.is_available)
        mailboxes = {question.mailbox, *(each.mailbox for each in others[:ROUTING_COMPARED_MAX])}
        return await read_loads(self._broker, sorted(mailboxes), b"")

    async def agent_of_conversation(self, question: RerouteQuery, mailboxes: list[str]) -> str:
        """Return the one of `mailboxes` in which the conversation's pin keeps all its tasks."""
        stay = Stay(
            question.conversation,
            need=self._need_of(question).digest,
            best=mailboxes,
            sufficient=[],
            proposal=mailboxes[0],
            is_dry_run=False,
        )
        kept: str = await ask_pin(self._broker, stay, str)
        return kept or mailboxes[0]

    def _request_of(self, question: RerouteQuery) -> Request:
        """Return the AGENT.ROUTE that the author of the task could send now."""
        route = self._broker.route(COMMAND_PREFIX + b"AGENT.ROUTE")
        request = Request(self._broker, NullClient(), route, b"", b"", b"")
        request.author = self._broker.access.present_author(question.author)
        return request

    def _need_of(self, question: RerouteQuery) -> AgentNeed:
        wanted, access = question.request, self._broker.access
        query = FitQuery(
            wanted.text,
            min_confidence=wanted.min_confidence,
            prefix=wanted.prefix,
            owner=wanted.owner,
            verified=wanted.verified,
            tags=wanted.tags,
        )
        names = access.names_of(access.tenant_at(wanted.prefix))
        # The need does not wait for offline agents, so that a successor can replace a gone one.
        return AgentNeed(query, False, route_id=b"", names=names, options=NO_OPTIONS, size_bytes=0)
