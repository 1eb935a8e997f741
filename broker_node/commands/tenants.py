"""Adds the prefix of a tenant to the addresses and names in its commands, and removes it again.

Inside the broker, all addresses are *full*. The clients of a tenant write and read them *short*,
without the prefix, and `Names` maps between the two forms.

The translation happens before the gate, on the broker of the client. It decides nothing: only
grants keep tenants apart. An invalid body stays as it is, so that its handler rejects it.
"""

import re
from base64 import b32encode
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import Raw

from broker_node.commands.registrants import PREFIXED
from broker_node.commands.request import Broker, Request, Route
from broker_node.commands.routing.need import TENANT, is_for_capability
from broker_node.pubsub.client import Client
from broker_node.registry.requests import URI_PREFIX, address_in_card
from mq9.access.tenants import Names, inbox_prefix
from mq9.common.config.limits import (
    AGENT_RECORD_BYTES_MAX,
    GENERATED_ADDRESS_CHARS,
    HEADERS_BYTES_MAX,
)
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish
from mq9.protocol.address import check_address, new_secret
from mq9.protocol.agent_names import REPLACES_HEADER
from mq9.protocol.headers import values, with_lines, with_values
from mq9.protocol.message import Fetched
from mq9.protocol.options import Trait, headers_with
from mq9.protocol.request_ids import REQUEST_ID
from mq9.protocol.requests import decode, sends_decoder

Fields = dict[str, Raw]  # A JSON object. Values that contain no address keep their bytes.

_HEADERS: Final = headers_with(Trait.ADDRESSES)
_CONTEXT: Final = "mq9-context"
# The headers with addresses in a delivered message. Only the broker writes the last three.
_DELIVERED: Final = (*_HEADERS, "mq9-to", "mq9-dead-letter-from", _CONTEXT)
# The recipients in a context. No quoted text can match, because its quotation marks are escaped.
_RECIPIENTS: Final = re.compile(r'(?<=[0-9],"to":")[^"]*+')
_MESSAGES: Final = b'{"error":"","messages":['  # The beginning of a reply to FETCH or QUERY.
_is_not_found: Final = re.compile(
    rb'\{"error":"(?>[^"\\]|\\.)++","code":"(?:OBJECT|MAILBOX)_NOT_FOUND"'
).match
# These subjects get no prefix. The first two name a partition, and the broker wrote the last one.
_FULL_ALREADY: Final = ("AUDIT.READ", "TENANT.STATE", "MSG.DONE")
# The fields of replies that have addresses or names, or that contain such fields. All others stay
# as they are, because they can contain data of users.
_SHOWN: Final = frozenset((
    "mail_address", "mail_id", "mailbox", "agent", "dead_letter", "session", "moved_to",
    "addresses", "agents", "mailboxes", "tasks", "nodes", "parent", "questions", "parts", "routing",
    "candidates",
))  # fmt: skip
_SHOWN_OF_AGENT: Final = frozenset(
    ("name", "mailbox", "mailbox_uri", "agent_id", "report", "successor")
)

_objects: Final = msgspec.json.Decoder(Fields)
_lists: Final = msgspec.json.Decoder(list[Raw])
_texts: Final = msgspec.json.Decoder(str | None)
_encode: Final = msgspec.json.encode


class Tenant:
    """Translates the commands of one connection."""

    def __init__(self, names: Names, naming: str) -> None:
        self.names = names
        self.name, self.prefix = names.tenant, names.prefix
        self.inboxes = f"{inbox_prefix(self.name)}.".encode()
        self._naming = naming

    def command(self, message: Publish) -> Publish:
        """Return the command with full addresses."""
        return self._command(message, self.subject(message.subject))

    def burst(self, messages: list[Publish]) -> list[Publish]:
        """Return the commands of a burst with full addresses."""
        # The first and the last message share their subject object only if all have the same
        # subject. The cache then translates it once, and keeps that property for the result.
        has_one_subject = messages[0].subject is messages[-1].subject
        full_subject = cache(self.subject) if has_one_subject else self.subject
        return [self._command(each, full_subject(each.subject)) for each in messages]

    def request(self, broker: Broker, client: Client, route: Route, *message: bytes) -> Request:
        """Create the request for a result of `command`. Its reply gets short addresses."""
        # The replies to a FETCH can be raw payloads, and relayed_windows.py needs the plain class.
        # `delivered` and `fetched` translate its messages.
        if route.command.name == "MSG.FETCH":
            return Request(broker, client, route, *message)
        is_download = self.names.is_exact and route.command.name == "OBJECT.GET"
        request = (_Download if is_download else _TenantRequest)(broker, client, route, *message)
        request.names = self.names
        return request

    def subject(self, subject: bytes) -> bytes:
        """Return the subject of a command or of a mailbox subscription, with the full address."""
        tokens = subject.decode("latin-1").split(".", 4)
        if len(tokens) == 5 and f"{tokens[2]}.{tokens[3]}" not in _FULL_ALREADY:
            tokens[4] = self._address(tokens[4])
        return ".".join(tokens).encode("latin-1")

    def _command(self, message: Publish, subject: bytes) -> Publish:
        header, payload = message.header, message.payload
        if 0 < len(header) <= HEADERS_BYTES_MAX:
            header = with_values(header, _HEADERS, self._full_value)
        translate = _BODIES.get(b".".join(subject.split(b".", 4)[2:4]))
        if translate is not None:
            with suppress(msgspec.MsgspecError, UnicodeError):
                fields = _objects.decode(shallow(payload.strip() or b"{}"))
                new_values = translate(self, fields)
                if translate is Tenant.in_create:
                    new_values |= self._generated_name(fields, header)
                changes = {name: value for name, value in new_values.items() if value}
                if changes:
                    payload = _encode(fields | changes)
                if translate is Tenant.in_agent and self._needs_address(fields):
                    header = with_lines(header, f"{PREFIXED}: true\r\n".encode())
        if translate is Tenant.in_agent and len(header) <= HEADERS_BYTES_MAX:
            header = with_values(header, (REPLACES_HEADER,), self._full_predecessor)
        return Publish(subject, message.reply, header, payload)

    def _full_predecessor(self, _name: bytes, value: bytes) -> bytes:
        """Return the value of mq9-replaces with the full name. The handler refuses a wrong one."""
        with suppress(msgspec.MsgspecError, UnicodeError):
            return _encode(self.in_agent(_objects.decode(shallow(value))))
        return value

    def _needs_address(self, agent: Fields) -> bool:
        """Return whether the registry may have to derive an address from a prefixed name."""
        name = _text(agent, "name").strip()
        return not _text(agent, "mailbox").strip() and self.names.full(name) != name

    def _full_value(self, _name: bytes, value: bytes) -> bytes:
        return _map_list(self._address, value.decode("latin-1")).encode("latin-1")

    def _address(self, text: str) -> str:
        """Return the full address. Those of the broker and of other clusters get no prefix."""
        return text if text.startswith("$") or "@" in text else self.names.full(text)

    # --- Messages for the client: with exact names, their headers have short addresses ------------

    def delivered(self, header: bytes, payload: bytes) -> tuple[bytes, bytes]:
        """Return the header and the payload of any reply, as the client must get them."""
        if not self.names.is_exact:
            return header, payload
        if header:
            # A message of a streamed FETCH has this line. A reply of JetStream does not.
            if b"\r\nmq9-create-time: " in header:
                return self._short_header(header), payload
            return header, payload
        if payload.startswith(_MESSAGES) and self.prefix.encode() in payload:
            fields = _objects.decode(payload)
            messages = [self._short_message(each) for each in _lists.decode(fields["messages"])]
            payload = _encode(fields | {"messages": messages})
        return header, payload

    def fetched(self, messages: list[Fetched]) -> list[Fetched]:
        """Return the messages of a streamed FETCH or of a window, with short addresses."""
        return [self._short_fetched(each) for each in messages] if self.names.is_exact else messages

    def _short_fetched(self, fetched: Fetched) -> Fetched:
        header = self._short_header(fetched.message.header)
        if header is fetched.message.header:
            return fetched
        return fetched._replace(message=fetched.message._replace(header=header))

    def _short_address(self, text: str) -> str:
        """Return the short address. This is the inverse of `_address`."""
        return text if "@" in text else self.names.short(text)

    def _short_value(self, name: str, text: str) -> str:
        """Return the value of any header, with short addresses."""
        if name.lower() == _CONTEXT:
            return _RECIPIENTS.sub(lambda found: self._short_address(found[0]), text)
        return _map_list(self._short_address, text) if name.lower() in _DELIVERED else text

    def _short_header(self, header: bytes) -> bytes:
        if self.prefix.encode() not in header:  # Shortcut: most headers need no parsing.
            return header

        def short(name: bytes, value: bytes) -> bytes:
            return self._short_value(name.decode(), value.decode("latin-1")).encode("latin-1")

        return with_values(header, _DELIVERED, short)

    def _short_message(self, message: Raw) -> object:
        fields = _objects.decode(message)
        if self.prefix.encode() not in bytes(fields.get("headers", b"")):
            return message
        headers = msgspec.json.decode(fields["headers"])
        changes: dict[str, object] = {
            "headers": {name: self._short_value(name, text) for name, text in headers.items()}
        }
        if "header" in fields:
            raw_header = bytes(msgspec.json.decode(fields["header"]))  # It is a list of bytes.
            changes["header"] = list(self._short_header(raw_header))
        return fields | changes

    # --- Bodies: each method returns new values for fields; an empty value changes nothing --------

    def in_addresses(self, fields: Fields) -> dict[str, Any]:
        return {
            name: self._address(_text(fields, name))
            for name in ("dead_letter", "session", "pattern")
        }

    def in_filter(self, fields: Fields) -> dict[str, Any]:
        wanted = _objects.decode(fields.get("filter", b"{}"))
        session = _text(wanted, "session")
        return {"filter": session and {**wanted, "session": self._address(session)}}

    def in_check(self, fields: Fields) -> dict[str, Any]:
        return {"mail_address": self._address(_text(fields, "mail_address"))}

    def in_name(self, fields: Fields) -> dict[str, Any]:
        return {"name": self.names.full(_text(fields, "name").strip())}

    def in_resolve(self, fields: Fields) -> dict[str, Any]:
        """A name in another cluster gets no prefix, like an address there."""
        return {} if "@" in _text(fields, "name") else self.in_name(fields)

    def in_search(self, fields: Fields) -> dict[str, Any]:
        return self.in_name(fields) | {
            "prefix": self.names.full(_text(fields, "prefix").strip()) or self.prefix
        }

    def in_create(self, fields: Fields) -> dict[str, Any]:
        changes = self.in_addresses(fields) | {
            "agent": self.names.full(_text(fields, "agent").strip())
        }
        return changes | {"name": self._address(_text(fields, "name"))}

    def _generated_name(self, fields: Fields, header: bytes) -> dict[str, Any]:
        """Name a new mailbox, for which the broker would choose an address outside the tenant.

        The name derives from the request id, so that a repetition is the same request.
        """
        if _texts.decode(fields.get("name", b"null")) is not None:
            return {}
        seed = values(header, REQUEST_ID).get(REQUEST_ID.encode()) or new_secret()
        name = b32encode(blake2b(seed).digest())[:GENERATED_ADDRESS_CHARS].lower()
        return {"name": self.prefix + name.decode(), "private": True}

    def in_agent(self, fields: Fields) -> dict[str, Any]:
        mailbox = _text(fields, "mailbox").strip() or self._mailbox_in_card(_encode(fields))
        address = mailbox
        if mailbox.startswith(URI_PREFIX):  # Only the part after the host gets the prefix.
            address = mailbox.removeprefix(URI_PREFIX).partition("/")[2]
        return self.in_name(fields) | {
            "mailbox": mailbox.removesuffix(address) + self.names.full(address)
        }

    def in_exclusion(self, fields: Fields) -> dict[str, Any]:
        successor = self.names.full(_text(fields, "successor").strip())
        return self.in_agent(fields) | {"successor": successor}

    def _mailbox_in_card(self, body: bytes) -> str:
        """Return the address in the agent's card; empty if it has no valid one.

        A card can be signed, and must not change. So the full address goes into `mailbox` of the
        body, which overrides that in the card.
        """
        with suppress(Mq9Error):  # The registry ignores an invalid address too.
            decoded: Any = msgspec.json.decode(body) if len(body) <= AGENT_RECORD_BYTES_MAX else {}
            _, address, token = address_in_card(decoded)
            check_address(address.encode(), self._naming)
            return f"{address}~{token}" if token else address
        return ""

    def in_sends(self, fields: Fields) -> dict[str, Any]:
        try:
            items = decode(sends_decoder, _encode({"sends": fields.get("sends")})).sends or []
        except Mq9Error:
            return {}  # The handler meets the same error.
        for item in items:
            item.to = self._address(item.to)
            if item.headers:
                lists = {
                    name: text for name, text in item.headers.items() if name.lower() in _HEADERS
                }
                item.headers |= {
                    name: _map_list(self._address, text) for name, text in lists.items()
                }
            if is_for_capability(item):
                item.headers = {**(item.headers or {}), TENANT: self.name}
        return {"sends": items}


# The commands whose bodies contain addresses or names, and the methods that translate them.
_BODIES: Final[dict[bytes, Callable[[Tenant, Fields], dict[str, Any]]]] = {
    b"MAILBOX.CREATE": Tenant.in_create,
    b"ACCESS.CHECK": Tenant.in_check,
    b"AGENT.DISCOVER": Tenant.in_search,
    b"AGENT.RESOLVE": Tenant.in_resolve,
    **dict.fromkeys(
        (b"MAILBOX.UPDATE", b"MAILBOX.MATCH", b"TASK.LIST", b"TASK.FIND"), Tenant.in_addresses
    ),
    **dict.fromkeys((b"TASK.COUNT", b"TASK.BULK"), Tenant.in_filter),
    **dict.fromkeys((b"AGENT.REGISTER", b"AGENT.REPORT", b"AGENT.UNREGISTER"), Tenant.in_agent),
    b"AGENT.EXCLUDE": Tenant.in_exclusion,
    **dict.fromkeys((b"MSG.ACK", b"TASK.UPDATE", b"TASK.SUBMIT"), Tenant.in_sends),
}


def _text(fields: Fields, name: str) -> str:
    return _texts.decode(fields.get(name, b"null")) or ""


def _map_list(mapping: Callable[[str], str], text: str) -> str:
    """Map the addresses in a header's value. Each is the last word of an entry between commas."""
    entries = (entry.replace("\t", " ").rstrip(" ").rpartition(" ") for entry in text.split(","))
    return ",".join(before + space + mapping(address) for before, space, address in entries)


class _TenantRequest(Request):
    """A request whose reply has short addresses."""

    __slots__ = ("names",)

    def send_reply(self, payload: bytes, header: bytes) -> None:
        # JSON can spell the field `having` with escapes, so any backslash counts as that field.
        is_list = self.command.name == "MAILBOX.LS"
        if is_list and b"having" not in self.payload and b"\\" not in self.payload:
            super().send_reply(self._short_list(payload), header)
        else:
            super().send_reply(bytes(self._shown(Raw(payload), _SHOWN)), header)

    def _short_list(self, payload: bytes) -> bytes:
        """Shorten the addresses in a list of mailboxes, without parsing it.

        This is a shortcut, because `_shown` takes 35 ms for 1,000 mailboxes. A search in the text
        is safe, because users choose none of the keys in these descriptions.
        """
        prefix = re.escape(self.prefix).encode()
        # As in `Names.short`, the prefix stays if one of these follows it.
        stays = b'"' if self.names.is_exact else b'"|' + prefix
        return re.sub(
            rb'("(?:mail_address|agent|dead_letter)":")%b(?!%b)' % (prefix, stays), rb"\1", payload
        )

    def _shown(self, value: Raw, names: frozenset[str]) -> Raw:
        """Return a JSON value with short addresses. In objects, only the fields `names` change."""
        text = bytes(value)
        if self.prefix.encode() not in text or not text.startswith((b'"', b"[", b"{")):
            return value
        if text.startswith(b'"'):
            return Raw(_encode(self._short(_texts.decode(text) or "")))
        if text.startswith(b"["):
            return Raw(_encode([self._shown(each, names) for each in _lists.decode(text)]))
        fields = _objects.decode(text)
        # An item of TASK.STREAM can be a question.
        if bytes(fields.get("kind", b"")) == b'"question"' and "value" in fields:
            fields["value"] = self._shown(fields["value"], names)
        # TASKGROUP.GET and TASK.TREE nest a question. Inside it, `question` is the user's text.
        is_member = "index" in fields or ("node" in fields and "id" not in fields)
        if is_member and "question" in fields:
            fields["question"] = self._shown(fields["question"], names)
        # The reason `agent_gone` has a command, which must work as the tenant reads it.
        if "waiting" in fields and self.names.is_exact:
            command = rb"(`mq9 agent exclude '?)" + re.escape(self.prefix).encode()
            fields["waiting"] = Raw(re.sub(command, rb"\1", bytes(fields["waiting"])))
        for name in names.intersection(fields):
            fields[name] = self._shown(fields[name], _SHOWN_OF_AGENT if name == "agents" else names)
        return Raw(_encode(fields))

    def _short(self, text: str) -> str:
        if not (self.names.is_exact and text.startswith(URI_PREFIX)):
            return self.names.short(text)
        host, slash, address = text.removeprefix(URI_PREFIX).partition("/")
        return URI_PREFIX + host + slash + self.names.short(address)


class _Download(Request):
    """An OBJECT.GET of a tenant with exact names.

    A sender outside the tenant writes the full address into its reference, so the translated
    subject has the prefix twice. If that finds nothing, the request runs again with one prefix.

    Random ids rule out a wrong match.
    """

    __slots__ = ("names",)

    def send_reply(self, payload: bytes, header: bytes) -> None:
        start, prefix = b"$mq9.AI.OBJECT.GET.", self.prefix.encode()
        has_prefix_twice = self.subject.startswith(start + 2 * prefix)
        if not (has_prefix_twice and _is_not_found(payload)):
            super().send_reply(payload, header)
            return
        self.end()
        route = self.broker.route(start + self.subject.removeprefix(start + prefix))
        again = Request(self.broker, self.client, route, self.reply_to, self.header, self.payload)
        again.is_authorized = True  # The id of an object is the permission.
        self.broker.process(again)
