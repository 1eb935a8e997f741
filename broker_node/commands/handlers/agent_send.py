"""AGENT.SEND: store a message for the best agent that is available. The client describes what it needs."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.commands.gate import authorize
from broker_node.commands.request import Permission, Request
from broker_node.commands.visibility import visibility_of
from broker_node.mailbox.writing.admission import TO_AGENT
from mq9.errors import Mq9Error, error
from mq9.limits import ALTERNATIVES_MAX, CAPABILITY_BYTES_MAX
from mq9.protocol.headers import has, value, with_lines, without
from mq9.protocol.options import NEW_TASK
from mq9.protocol.replies import success

_SUBJECT: Final = b"$mq9.AI.MSG.SEND."
_FILTER: Final = "mq9-agent-filter"


class AgentFilter(msgspec.Struct, forbid_unknown_fields=True):
    """The header mq9-agent-filter, with fields of DISCOVER. A wrong name must not send the message to just any agent."""

    prefix: str | None = None
    owner: str | None = None
    verified: bool | None = None
    tags: list[str] | str | None = None


class Candidate(msgspec.Struct):
    """An agent in the reply of DISCOVER."""

    name: str
    mailbox: str


class Candidates(msgspec.Struct):
    """The reply of DISCOVER."""

    agents: list[Candidate]


_candidates: Final = msgspec.json.Decoder(Candidates)


def handle(request: Request) -> None:
    """The header mq9-capability describes the agent. Reply: that of SEND, with `agent` and `mail_address`."""
    capability = TO_AGENT.parse(request.header).capability
    if not 0 < len(capability) <= CAPABILITY_BYTES_MAX:
        raise error("INVALID_HEADER", name="mq9-capability", reason=f"needs a text of up to {CAPABILITY_BYTES_MAX} bytes")
    query = {"semantic": capability.decode("utf-8", "replace"), "limit": ALTERNATIVES_MAX + 1}
    if has(request.header, _FILTER):
        try:
            query |= msgspec.structs.asdict(msgspec.json.decode(value(request.header, _FILTER), type=AgentFilter))
        except (msgspec.MsgspecError, UnicodeError):
            reason = 'needs JSON with prefix, owner, verified or tags, such as {"verified": true}'
            raise error("INVALID_HEADER", name=_FILTER, reason=reason) from None
        request.header = without(request.header, _FILTER)
    query["prefix"] = request.names.full(str(query.get("prefix") or "")) or request.prefix
    request.broker.agents.discover(
        msgspec.json.encode(query),
        request.client.id,
        partial(_on_found, request),
        request.account.name,
        visibility_of(request.client.access),
    )


def _on_found(request: Request, failure: Mq9Error | None, reply: bytes) -> None:
    if failure is not None:
        request.fail(failure)
        return
    found = _candidates.decode(reply).agents
    access = request.client.access
    if access is not None:
        found = [agent for agent in found if access.decide(Permission.SEND, agent.mailbox.encode()).is_permitted]
    if found:
        AgentRequest(request, found).send()
    else:
        request.fail(error("NO_AGENT", reason="search with other words, or with DISCOVER"))


class AgentRequest(Request):
    """A SEND to the first of several agents. If its mailbox cannot take the message, the next agent gets it."""

    __slots__ = ("_agents", "_original")

    def __init__(self, original: Request, agents: list[Candidate]) -> None:
        header = original.header
        if agents[1:] and TO_AGENT.parse(header).task == NEW_TASK:
            alternatives = ",".join(agent.mailbox for agent in agents[1:])
            header = with_lines(header, b"mq9-alternatives: %b\r\n" % alternatives.encode())
        route = original.broker.route(_SUBJECT + agents[0].mailbox.encode())
        super().__init__(original.broker, original.client, route, original.reply_to, header, original.payload)
        self.span = original.span
        self._original = original
        self._agents = agents

    def send(self) -> None:
        """Process the request like one of the client."""
        try:
            authorize(self)
        except Mq9Error as failure:
            self.reply_error(failure)
            return
        self.broker.process(self)

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        fields = msgspec.json.decode(payload)
        if not fields.pop("error", ""):
            agent, short = self._agents[0], self._original.names.short
            payload = success(**fields, agent=short(agent.name), mail_address=short(agent.mailbox))
        super().respond(payload, header)

    def reply_error(self, failure: Mq9Error) -> None:
        if self._agents[1:] and failure.code not in ("INVALID_HEADER", "POLICY_VIOLATION"):
            AgentRequest(self._original, self._agents[1:]).send()
        else:
            super().reply_error(failure)
