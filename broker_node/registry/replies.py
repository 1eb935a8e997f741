"""Agents in the form of a reply: the registered body, with the fields that the broker sets."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from broker_node.registry.agents import Agent
from broker_node.registry.flatten import card_of
from broker_node.registry.records import Registration, Report
from broker_node.registry.requests import RESTRICTED
from broker_node.registry.visibility import Visibility
from mq9.protocol.schema_fields import INPUT_SCHEMA, SCHEMA_ONLY

# bodies in one reply; a reply contains further agents without their bodies
REPLY_BYTES_MAX: Final = 4 * 1024 * 1024
DESCRIPTION_CHARS_MAX: Final = 2000
_ITEM_COST: Final = 30  # of reading and encoding an agent; see scans.py
_ITEM_BYTES_PER_COST: Final = 150

_encoder: Final = msgspec.json.Encoder()


@dataclass(slots=True)
class AgentView:
    """One agent of a reply. `report` is its last REPORT since the registration, if any."""

    agent: Agent
    registration: Registration
    report: Report | None
    score: float
    visibility: Visibility
    signer: str  # empty: not verified
    match: dict[str, Any] | None = None  # why the agent matches the query
    shift_ms: int = 0  # for the times that clients see, see mq9/common/base/clock.py

    @property
    def body_bytes(self) -> int:
        """Size of the registered body and the report."""
        return self.registration.size_bytes + (
            len(self.report.body) if self.report is not None else 0
        )

    @property
    def cost(self) -> int:
        """What it costs a scan to read and encode the agent."""
        return _ITEM_COST + self.body_bytes // _ITEM_BYTES_PER_COST


def discover_reply(items: Iterable[bytes], **fields: Any) -> bytes:
    """Return the JSON reply to a DISCOVER from the JSON of its agents. `fields` follow `agents`."""
    # One `join` copies megabytes once. The encoder would grow its buffer many times.
    parts = list(items) or [b""]
    parts[0] = b'{"error":"","agents":[' + parts[0]
    parts[-1] += b"]," + _encoder.encode(fields).removeprefix(b"{")
    return b",".join(parts)


def encode_item(view: AgentView, now_ms: int, *, brief: bool = False) -> bytes:
    """Return an agent as JSON; with `brief`, without its body."""
    return _encoder.encode(short_item(view, now_ms) if brief else full_item(view, now_ms))


def full_item(view: AgentView, now_ms: int) -> dict[str, Any]:
    """Return the registered body with the fields of the broker, which replace fields of the same
    name.
    """
    body: dict[str, Any] = msgspec.json.decode(view.registration.body)
    card = card_of(body)
    item = {
        **body,
        **_common(view, now_ms),
        "payload": _payload(body),
        "description": _description(body, card),
    }
    if card is not None:
        item["agent_card"] = card
    item["agent_info"] = view.registration.body.decode()
    if view.report is not None:
        item |= _report_fields(view.report)
    if view.registration.restricted:
        entries = msgspec.json.decode(view.registration.restricted)
        owner = view.registration.account
        shown = {
            who: fields for who, fields in entries.items() if view.visibility.may_read(who, owner)
        }
        if shown:
            item[RESTRICTED] = shown
    return item


def _report_fields(report: Report) -> dict[str, Any]:
    """Return what the program has reported, and beside it the schema that its client has added."""
    reported = msgspec.json.decode(report.body)
    fields = {INPUT_SCHEMA: reported.pop(INPUT_SCHEMA)} if INPUT_SCHEMA in reported else {}
    if reported.get(SCHEMA_ONLY) is not True:
        fields["report"] = reported
    return fields


def short_item(view: AgentView, now_ms: int) -> dict[str, Any]:
    """Return the agent without its body, for a full reply.

    `truncated` tells the client to request the rest by name.
    """
    body: dict[str, Any] = msgspec.json.decode(view.registration.body)
    description = _description(body, card_of(body))[:DESCRIPTION_CHARS_MAX]
    return {
        **_common(view, now_ms),
        "payload": "",
        "description": description,
        "agent_info": "{}",
        "truncated": True,
    }


def _common(view: AgentView, now_ms: int) -> dict[str, Any]:
    """Return the fields of every item. Times are seconds since 1970, except `last_seen_ms`."""
    agent, registration, shift_ms = view.agent, view.registration, view.shift_ms
    seen_ms = agent.shown_seen_ms(now_ms) + shift_ms
    item = {
        "name": agent.name,
        "mailbox": registration.mailbox,
        "mailbox_uri": registration.mailbox_uri,
        "agent_id": agent.name,
        "last_seen": seen_ms // 1000,
        "last_seen_ms": seen_ms,
        "registered_at": (agent.created_ms + shift_ms) // 1000,
        "status": agent.status_at(now_ms),
        "state": agent.shown_state,
        "revision": registration.revision,
        "score": view.score,
        "verified": bool(view.signer),
        "signer": view.signer,
    }
    if view.match is not None:
        item["match"] = view.match
    if agent.exclusion:
        item["exclusion"] = agent.exclusion
        if agent.successor and view.visibility.includes(agent.successor, registration.mailbox):
            item["successor"] = agent.successor
    if agent.is_imported:
        item["imported"] = True
    if agent.instance_count > 1:
        item["instances"] = agent.instance_count
    if agent.ttl_s:
        item["expires_at"] = (agent.shown_expires_ms + shift_ms) // 1000
    return item


def _payload(body: dict[str, Any]) -> str:
    """Return `payload` as the string that clients expect, even if it is an object."""
    payload = body.get("payload")
    if payload is None:
        return ""
    return payload if isinstance(payload, str) else _encoder.encode(payload).decode()


def _description(body: dict[str, Any], card: dict[str, Any] | None) -> str:
    """Return the description of the body, or else of its card, or else a `payload` that is text."""
    for source in (body, card or {}):
        description = source.get("description")
        if isinstance(description, str) and description:
            return description
    payload = body.get("payload")
    return payload if card is None and isinstance(payload, str) else ""
