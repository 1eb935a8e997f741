"""Parses what a request says about the agent that it needs."""

from typing import Annotated, Final, NamedTuple

import msgspec

from broker_node.mailbox.model import RouteRequest
from broker_node.mailbox.routing.pins import digest
from broker_node.registry.fit.query import FitQuery
from broker_node.registry.requests import parse_discover
from mq9.access.tenants import Names
from mq9.common.config.limits import CAPABILITY_BYTES_MAX, MSG_ID_HEADER_BYTES_MAX
from mq9.errors import error
from mq9.protocol.headers import has, parse_send_headers, value
from mq9.protocol.options import SendOptions
from mq9.protocol.requests import SendItem
from mq9.protocol.routing import CAPABILITY, FILTER, ROUTE_ID

# The broker that has chosen an agent sends its decision to the mailbox's leader in this header.
CHOICE: Final = "mq9-route-choice"
# An item of `sends` names its tenant in this header, because the leader does not know the tenant.
TENANT: Final = "mq9-route-tenant"
# These headers only control the routing, and are removed from the message.
NOT_STORED: Final = (FILTER, ROUTE_ID, CHOICE, TENANT)


class AgentFilter(msgspec.Struct, forbid_unknown_fields=True):
    """The header mq9-agent-filter. Unknown fields are errors, so a typo cannot widen the search."""

    prefix: str | None = None
    owner: str | None = None
    verified: bool | None = None
    tags: list[str] | str | None = None
    min_confidence: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    wait_for_offline: bool | None = None


class AgentNeed(NamedTuple):
    """What routing knows about one message for a capability."""

    query: FitQuery  # `AgentChooser` adds the rights of the client.
    waits_for_offline: bool
    route_id: bytes
    names: Names
    options: SendOptions
    size_bytes: int

    def route_request(self, *, may_move_early: bool) -> RouteRequest:
        """Return what a task keeps so that it can be routed again."""
        query = self.query
        return RouteRequest(
            query.text,
            min_confidence=query.min_confidence,
            prefix=query.prefix,
            owner=query.owner,
            verified=query.verified,
            tags=query.tags,
            waits_for_offline=self.waits_for_offline,
            may_move_early=may_move_early,
        )

    @property
    def digest(self) -> bytes:
        """The hash that identifies the need. It ignores letter case, and the threshold."""
        query = self.query
        return digest(
            query.text.casefold(), query.prefix, query.owner, query.verified, sorted(query.tags)
        )


def parse_need(header: bytes, names: Names, size_bytes: int) -> AgentNeed:
    """Return the need in the headers of a message. Raises INVALID_HEADER or INVALID_REQUEST."""
    options, route_id = parse_send_headers(header), value(header, ROUTE_ID)
    text = " ".join(options.capability.decode("utf-8-sig", "replace").split())
    if not text or len(options.capability) > CAPABILITY_BYTES_MAX:
        raise error(
            "INVALID_HEADER",
            name=CAPABILITY,
            reason=f"needs a text of up to {CAPABILITY_BYTES_MAX} bytes",
        )
    if len(route_id) > MSG_ID_HEADER_BYTES_MAX:
        raise error(
            "INVALID_HEADER", name=ROUTE_ID, reason=f"longer than {MSG_ID_HEADER_BYTES_MAX} bytes"
        )
    wanted = _filter_in(header)
    # The filter has the same meaning as in AGENT.DISCOVER, so that command's parser reads it.
    search = parse_discover(
        msgspec.json.encode({"prefix": wanted.prefix, "owner": wanted.owner, "tags": wanted.tags})
    )
    query = FitQuery(
        text,
        min_confidence=wanted.min_confidence,
        prefix=names.full(search.prefix) or names.prefix,
        owner=search.owner,
        verified=bool(wanted.verified),
        tags=search.tags,
    )
    return AgentNeed(
        query,
        waits_for_offline=bool(wanted.wait_for_offline),
        route_id=route_id,
        names=names,
        options=options,
        size_bytes=size_bytes,
    )


def _filter_in(header: bytes) -> AgentFilter:
    if not has(header, FILTER):
        return AgentFilter()
    try:
        return msgspec.json.decode(value(header, FILTER), type=AgentFilter)
    except (msgspec.MsgspecError, UnicodeError) as problem:
        names = ", ".join(AgentFilter.__struct_fields__)
        reason = f"needs a JSON object with some of {names}: {str(problem)[:200]}"
        raise error("INVALID_HEADER", name=FILTER, reason=reason) from None


def is_for_capability(item: SendItem) -> bool:
    """Return whether the broker must choose the mailbox for an item of `sends`."""
    return not item.to and any(name.lower() == CAPABILITY for name in item.headers or ())
