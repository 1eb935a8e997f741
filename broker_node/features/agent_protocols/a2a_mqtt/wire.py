"""The topics, properties and JSON of A2A over MQTT.

A *place* is the ORG/UNIT/AGENT of a topic as the end of a subject, in which `//` stands for a dot.

    end of the topic       place                   name in the registry
    acme/sales/bot.v2      acme.sales.bot//v2      acme.sales.bot.v2
    default/default/bot    default.default.bot     default.default.bot, or the offered agent `bot`
"""

import re
from typing import Any, Final
from uuid import uuid4

import msgspec

from broker_node.core import LIVE_START, NO_MATCH, Broker, Client, parse_object
from broker_node.features.agent_protocols.proxy import Json, as_text
from mq9.nats.frames import Publish

PROTOCOL: Final = "a2a-mqtt"  # the field `protocol` of its agents in the registry
OFFER: Final = f"offer:{PROTOCOL}"
DISCOVERY: Final = b"$a2a.v1.discovery."
REQUEST: Final = b"$a2a.v1.request."
REPLY: Final = b"$a2a.v1.reply."
CORRELATION: Final = b"mqtt-correlation-data"

# The error codes of JSON-RPC.
PARSE_ERROR: Final = -32700
INVALID_REQUEST: Final = -32600
UNKNOWN_METHOD: Final = -32601
INVALID_PARAMS: Final = -32602
INTERNAL: Final = -32603
# The error codes of A2A.
TASK_NOT_FOUND: Final = -32001
NOT_CANCELABLE: Final = -32002
# The error codes of the profile.
EXPIRED: Final = -32003
UNAVAILABLE: Final = -32004
TRANSPORT: Final = -32005

_DEFAULT: Final = "default"  # the organisation and the unit of an SDK without settings
_is_place: Final = re.compile(rb"(?:(?>[\w-]|//)++\.){2}(?>[\w-]|//)++").fullmatch
_LINES: Final = re.compile(rb"\r\n((?:mqtt|a2a)-[a-z-]++): ([^\r\n]*)", re.IGNORECASE)


# --- Topics ---------------------------------------------------------------------------------------


def place_in(subject: bytes, prefix: bytes) -> bytes:
    """Return the part of a subject after `prefix` that names one agent; otherwise empty."""
    if subject.startswith(prefix) and _is_place(subject, len(prefix)):
        return subject[len(prefix) :]
    return b""


def name_of(place: bytes) -> str:
    """The name in the registry: ORG.UNIT.AGENT."""
    return place.decode().replace("//", ".")


def topic_of(subject: bytes) -> str:
    """Return the MQTT topic for a place, or for a subject that ends with a place."""
    return "/".join(map(name_of, subject.split(b".")))


def place_of(name: str) -> bytes:
    """Return the place at which an agent of mq9 is offered.

    It is empty if the profile does not permit the agent's name.
    """
    *scope, agent = name.split(".", 2)
    org, unit = [*scope, _DEFAULT, _DEFAULT][:2]
    place = ".".join([org, unit, agent.replace(".", "//")]).encode()
    return place if _is_place(place) and "/" not in name else b""


def names_at(place: bytes) -> list[str]:
    """The names that `place_of` gives this place, the longest first."""
    org, _, agent = topic_of(place).split("/")
    return [name for name in (name_of(place), f"{org}.{agent}", agent) if place_of(name) == place]


# --- Messages -------------------------------------------------------------------------------------


def properties_of(message: Publish) -> dict[bytes, bytes]:
    """The headers of MQTT and of the profile, by their names in lower case."""
    return {name.lower(): value for name, value in _LINES.findall(message.header)}


def is_offline(card: Publish) -> bool:
    """Whether a card is empty or has the status offline. A card without a status is online."""
    if not card.payload:
        return True
    return properties_of(card).get(b"a2a-status", b"").strip().lower() == b"offline"


def object_in(message: Publish) -> Json | None:
    """Return the payload as a JSON object, or None if it is something else."""
    return parse_object(message.payload.decode("utf-8-sig", "replace"))


def rpc(subject: bytes, correlation: bytes, fields: Json, reply: bytes = b"") -> Publish:
    """Build the message for a JSON-RPC request or response."""
    lines = b"%b: %b\r\n" % (CORRELATION, correlation) if correlation else b""
    payload = msgspec.json.encode({"jsonrpc": "2.0", **fields})
    return Publish(subject, reply, LIVE_START + lines + b"\r\n", payload)


def deliver(broker: Broker, client: Client, message: Publish) -> None:
    """Deliver a message only to this client.

    Each plain subscription gets it, because MQTT joins the copies for overlapping filters, and
    expects them all. Without a plain subscription, one shared subscription gets it.
    """
    matching = broker.core.sublist.match(message.subject) or NO_MATCH
    subs = [sub for sub in matching.candidates() if sub.client is client]
    plain = [sub for sub in subs if not sub.queue]
    for sub in plain or subs[:1]:
        client.receive(sub, message.subject, message.reply, message.header, message.payload)


# --- The JSON of A2A 1.0 --------------------------------------------------------------------------


class Content(msgspec.Struct, rename="camel", omit_defaults=True):
    """A message or an artifact."""

    parts: list[Json] = []
    artifact_id: str = ""
    message_id: str = ""
    task_id: str | None = None
    context_id: str | None = None


class Status(msgspec.Struct):
    """The status of a task."""

    state: str = ""
    message: Content | str | None = None

    @property
    def name(self) -> str:
        """The state as mq9 writes it."""
        return self.state.removeprefix("TASK_STATE_").lower().replace("_", "-")

    @property
    def value(self) -> object:
        """The content of the status message, or an empty text."""
        if isinstance(self.message, Content):
            return value_of(self.message.parts)
        return self.message or ""


class Update(msgspec.Struct, rename="camel"):
    """A task, or one of its events."""

    status: Status = msgspec.field(default_factory=Status)
    artifacts: list[Content] | None = None
    artifact: Content | None = None
    append: bool = False
    last_chunk: bool = False


def update_in(result: Json) -> Update:
    """Convert the `result` of any response to an `Update`.

    A message without a task is a complete answer. Raises msgspec.ValidationError.
    """
    if "message" in result:
        return Update(Status("completed", msgspec.convert(result["message"], Content)))
    wrapped = result.get("statusUpdate") or result.get("artifactUpdate") or result.get("task")
    return msgspec.convert(wrapped or result, Update)


def value_of(parts: list[Json]) -> object:
    """The joined text, the value of a single part with data, or else the parts as they are."""
    if all("text" in part for part in parts):
        return "".join(as_text(part["text"]) for part in parts)
    return parts[0]["data"] if len(parts) == 1 and "data" in parts[0] else parts


def parts_of(value: object) -> list[Json]:
    """Return a value as A2A parts: a single part, with text or data."""
    return [{"text" if isinstance(value, str) else "data": value}]


def message_of(role: str, value: object, **fields: Any) -> Json:
    """A message with a new id."""
    return {"messageId": str(uuid4()), "role": role, "parts": parts_of(value), **fields}


def status_of(state: str, value: object = "") -> Json:
    """The JSON for a state of mq9."""
    message = {} if value == "" else {"message": message_of("ROLE_AGENT", value)}
    return {"state": "TASK_STATE_" + state.upper().replace("-", "_"), **message}
