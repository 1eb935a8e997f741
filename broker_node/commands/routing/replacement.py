"""Lets a REGISTER name the agent that it replaces: docs/design/routing.md#declarations.

The old name can have another leader, so the broker sends AGENT.EXCLUDE there, as the client. That
request passes the gate and reaches the audit log like any other. It is sent twice: as a check
before the registration, and for good once the new agent can be found.

So a client without the rights registers nothing, and requests always have a recipient. If the
exclusion fails, the client's retry repeats it.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.coroutines import spawn, wait
from broker_node.base.subjects import COMMAND_PREFIX
from broker_node.commands.forwardable import NullClient
from broker_node.commands.gate import authorize
from broker_node.commands.registrants import is_temporary
from broker_node.commands.request import Request
from broker_node.registry.records import EXCLUDED
from broker_node.registry.requests import AgentBody, parse_agent
from mq9.errors import Mq9Error, RequestError, error, from_reply
from mq9.protocol.agent_names import REPLACES_HEADER
from mq9.protocol.headers import value

_EXCLUDE: Final = COMMAND_PREFIX + b"AGENT.EXCLUDE"
_INBOX: Final = b"_INBOX.replacement"


class Replacement:
    """The declaration of one REGISTER. Without the header, its methods just continue."""

    def __init__(self, request: Request, new: AgentBody) -> None:
        """Read the header. Raises INVALID_HEADER."""
        self._request = request
        self._new = new
        self._old = _declared_in(request, new)
        self.is_declared = self._old is not None

    def check(self, done: Done) -> None:
        """Pass the refusal to `done` if the client may not exclude the old agent, or else None."""
        if self._old is None:
            done(None)
            return

        def on_checked(result: object) -> None:
            done(result if isinstance(result, Mq9Error) else None)

        spawn(self._exclude(self._old, "check"), on_checked)

    def finish(self, reply: dict[str, Any]) -> None:
        """Replace the old agent, and then send the reply to the successful REGISTER."""
        if self._old is None:
            self._request.respond(msgspec.json.encode(reply))
            return

        def on_replaced(result: bool | Mq9Error) -> None:
            if isinstance(result, Mq9Error):
                self._request.fail(result)
            else:
                self._request.respond(msgspec.json.encode(reply | {"replaced": result}))

        spawn(self._replace(self._old), on_replaced)

    async def _replace(self, old: AgentBody) -> bool:
        """Return whether the new agent is the successor. A decision of another user stays."""
        present = await self._exclude(old, "check")
        if present["successor"] == self._new.name:
            return True
        if not present["may_change"]:
            return False
        if not await self._return_to_routing(old, is_latest=not present["successor"]):
            return False
        await self._exclude(old, "replaced")
        return True

    async def _return_to_routing(self, old: AgentBody, *, is_latest: bool) -> bool:
        """End the new agent's own exclusion in a rollback. Return whether it can get work.

        Otherwise both agents would be excluded, and nobody would get their requests.
        `is_latest` says that the old agent has no successor, so a rollback can skip versions.
        """
        registry, author = self._request.broker.registry, self._request.author
        own = registry.exclusion_of(self._new.name)
        if own is None:
            return True
        user = "" if author is None else author.name
        was_replaced = own.kind == EXCLUDED and bool(own.successor) and own.user == user
        is_rollback = was_replaced and (is_latest or own.successor == old.name)
        if is_rollback:
            await wait(registry.exclude, self._new.name, None)
        return is_rollback

    async def _exclude(self, old: AgentBody, kind: str) -> dict[str, Any]:
        """Send AGENT.EXCLUDE for the old agent, and return its reply. Raises its error."""
        # `old` has only the hash of the owner token.
        declared = msgspec.json.decode(value(self._request.header, REPLACES_HEADER))
        body = declared | {"exclusion": kind, "successor": self._new.name}
        reply: dict[str, Any] = await wait(_send, self._request, msgspec.json.encode(body))
        if reply["error"]:
            raise from_reply(reply["code"], f"cannot replace {old.name!r}: {reply['error']}")
        return reply


def _declared_in(request: Request, new: AgentBody) -> AgentBody | None:
    """Return the agent that the header names, if there is one."""
    text = value(request.header, REPLACES_HEADER)
    if not text:
        return None
    try:
        old = parse_agent(text, name_only=True)
    except RequestError:
        raise _invalid('needs the form {"name":"OLD"}') from None
    if not old.has_name or old.name == new.name:
        raise _invalid("needs the name of another agent")
    if is_temporary(request):
        raise _invalid("is not for a temporary agent, because the old one would stay excluded")
    return old


def _invalid(reason: str) -> Mq9Error:
    return error("INVALID_HEADER", name=REPLACES_HEADER, reason=reason)


class _Deputy(NullClient):
    """Has the rights of a request's client, also on another broker, and takes one reply."""

    def __init__(self, request: Request, done: Callable[[dict[str, Any]], None]) -> None:
        super().__init__()
        self.access, self.account = request.access, request.account
        self.actor = request.actor or self.actor
        self._done = done

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        """Pass the decoded reply on."""
        self._done(msgspec.json.decode(payload))


def _send(origin: Request, body: bytes, done: Callable[[dict[str, Any]], None]) -> None:
    broker = origin.broker
    request = Request(broker, _Deputy(origin, done), broker.route(_EXCLUDE), _INBOX, b"", body)
    request.author = origin.author  # Without access control, only this shows the operator.
    try:
        authorize(request)
    except Mq9Error as refusal:
        request.reply_error(refusal)
    else:
        broker.process(request)
