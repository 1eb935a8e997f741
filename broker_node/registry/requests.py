"""The request bodies of the four agent commands.

Fields that the broker uses have strict types. All other fields are free: a registered body is the
JSON of the user, and DISCOVER returns it unchanged.
"""

import hmac
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from broker_node.access.rules.principal import is_grantee
from broker_node.registry.flatten import card_of, cards_of, tags_of
from broker_node.registry.records import STATES
from broker_node.registry.visibility import PUBLIC, Visibility
from mq9.access.tenants import NO_TENANT, Names
from mq9.common.config import limits
from mq9.common.files.json_depth import shallow
from mq9.errors import RequestError, error
from mq9.protocol.address import check_address, check_public_address, check_token, hash_token
from mq9.protocol.agent_names import address_of, hashed_address
from mq9.protocol.requests import bounded, decode

QUERY_TEXT_CHARS_MAX: Final = 64 * 1024  # no useful description of a task is longer
LABEL_CHARS_MAX: Final = 128
STATUS_CHARS_MAX: Final = 64
MAILBOX_BYTES_MAX: Final = 512
HEARTBEAT_S_MAX: Final = 86_400
ANY_STATUS: Final = frozenset(("any", "all", "*"))
MODES: Final = ("auto", "keyword", "semantic", "hybrid")
RESTRICTED: Final = "restricted_fields"
URI_PREFIX: Final = "mq9://"

_LINES: Final = re.compile("[\t-\r\x85\u2028\u2029]+")
_CONTROL: Final = re.compile("[\0-\x1f\x7f-\x9f]")

_body: Final = msgspec.json.Decoder(dict[str, Any])
_encode: Final = msgspec.json.Encoder().encode


class _Address(NamedTuple):
    """The address in a body. `uri` is how the client wrote it, without the owner token."""

    uri: str
    mailbox: str
    token: str


_NO_ADDRESS: Final = _Address("", "", "")


@dataclass(frozen=True, slots=True)
class AgentBody:
    """The parsed body of a REGISTER, REPORT or UNREGISTER.

    None means that the body does not have the field. No field contains the owner token of the
    mailbox.
    """

    name: str
    mailbox: str  # that the body or the card in it names; empty if there is none
    mailbox_uri: str
    # False: the body has only a mailbox, and the command is for the agent with this mailbox
    has_name: bool
    fields: dict[str, Any]
    owner_hash: bytes = b""  # of the owner token in the mailbox address
    ttl_s: int | None = None
    heartbeat_s: int | None = None
    state: str | None = None
    status: str | None = None
    label: str = ""
    tags: tuple[str, ...] = ()
    restricted: bytes = b""  # the JSON of `restricted_fields`, which are not in `fields`
    names: Names = NO_TENANT  # of the tenant that has added its prefix to `name`

    @property
    def short_name(self) -> str:
        """The name without the tenant's prefix. The agent's program makes its address from it."""
        return self.name.removeprefix(self.names.prefix)

    def is_hashed_address(self, address: str) -> bool:
        """Return whether the address is made from the name, and no other name has it."""
        return address == self.names.prefix + hashed_address(self.short_name)

    def address(self, naming: str, registered: str = "") -> str:
        """Return the agent's mailbox.

        `registered` is its address so far, which it keeps if this body names none. Raises
        INVALID_ADDRESS if nobody could create the mailbox that the body names.
        """
        if self.fields.get("mailbox"):
            return check_address(self.mailbox.encode(), naming).decode()
        if registered and _is_valid(check_public_address, registered):
            return registered
        candidates = (self.mailbox, self.name, self.names.full(address_of(self.short_name)))
        for address in candidates:
            if address and _is_valid(check_address, address, naming):
                return address
        return address_of(self.name)

    def check_owner(self, owner_hash: bytes) -> None:
        """Raise FORBIDDEN if the agent has an owner token that this body does not contain."""
        if owner_hash and not hmac.compare_digest(owner_hash, self.owner_hash):
            raise error(
                "FORBIDDEN",
                reason="another client owns this agent; "
                "the owner sends its complete address as `mailbox`",
            )


class DiscoverRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of AGENT.DISCOVER.

    An agent must pass all filters. `status` is one status, several, or `any`.
    """

    text: str | None = None
    semantic: str | None = None
    limit: int | None = None
    page: int | None = None
    tags: list[str] | str | None = None
    status: list[str] | str | None = None
    name: str | None = None
    prefix: str | None = None
    state: str | None = None
    version: str | int | None = None
    mode: str | None = None
    min_score: float | None = None
    explain: bool | None = None
    owner: str | None = None
    verified: bool | None = None
    # for a client that keeps cards, and must tell a hidden name from an absent agent
    check_grant: bool | None = None
    pauses: bool | None = None  # The broker of the client adds them: see paused_agents.py.
    # Only a broker with peers reads these: see federation/discovery.py.
    clusters: Any = None
    within: Any = None


@dataclass(frozen=True, slots=True)
class DiscoverParams:
    """The checked parameters of a DISCOVER.

    `page` counts from 0. An empty filter accepts every available agent.
    """

    query: str
    mode: str  # list, keyword, semantic or hybrid
    limit: int
    page: int
    tags: frozenset[str]
    statuses: frozenset[str]
    name: str
    prefix: str
    state: str
    version: str
    min_score: float | None = None  # None: the default of the mode that the broker uses
    explain: bool = False
    owner: str = ""
    verified: bool = False
    visibility: Visibility = PUBLIC

    @property
    def has_filter(self) -> bool:
        """Whether the request has any filter."""
        return bool(
            self.tags
            or self.statuses
            or self.name
            or self.prefix
            or self.state
            or self.version
            or self.owner
            or self.verified
        )

    @property
    def depth(self) -> int:
        """Number of hits from the top to the end of the requested page."""
        return (self.page + 1) * self.limit


_discover: Final = msgspec.json.Decoder(DiscoverRequest)


def parse_agent(payload: bytes, *, name_only: bool = False, names: Names = NO_TENANT) -> AgentBody:
    """Parse the body of a REGISTER, REPORT or UNREGISTER.

    `name_only` skips the fields that UNREGISTER does not use.
    """
    if not payload.strip():
        raise error("PAYLOAD_EMPTY")
    if len(payload) > limits.AGENT_RECORD_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(payload), limit=limits.AGENT_RECORD_BYTES_MAX)
    # This also counts the brackets in strings, because a string can contain a card as JSON.
    if payload.count(b"{") + payload.count(b"[") > limits.AGENT_RECORD_OBJECTS_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"more than {limits.AGENT_RECORD_OBJECTS_MAX} objects and lists",
        )
    fields = _decode_object(payload)
    address = _read_address(_string(fields, "mailbox"))
    given_name = " ".join(_LINES.split(_string(fields, "name")))
    name = given_name or address.mailbox
    if not name:
        raise error("AGENT_NAME_EMPTY")
    _check_name("name", name, limits.AGENT_NAME_BYTES_MAX)
    if not (address.mailbox or name_only):
        address = address_in_card(fields)
    uri, mailbox, token = address
    if token:
        # DISCOVER returns all fields to everybody, so remove the token wherever it occurs.
        fields = _decode_object(_encode(fields).replace(f"~{token}".encode(), b""))
    owner_hash = hash_token(token.encode())
    if name_only:
        return AgentBody(name, mailbox, uri, bool(given_name), fields, owner_hash, names=names)
    _check_name("mailbox", mailbox, MAILBOX_BYTES_MAX)
    restricted = _take_restricted(fields)
    state, status = _string(fields, "state").lower(), fields.get("status")
    return AgentBody(
        name=name,
        mailbox=mailbox,
        mailbox_uri=uri,
        has_name=bool(given_name),
        fields=fields,
        owner_hash=owner_hash,
        ttl_s=_seconds(fields, "ttl", limits.TTL_S_MAX),
        heartbeat_s=_seconds(fields, "heartbeat", HEARTBEAT_S_MAX),
        # `state` is a common word, so agents may use it with another meaning
        state=state if state in STATES else None,
        status=status if isinstance(status, str) and 0 < len(status) <= STATUS_CHARS_MAX else None,
        label=_label(fields),
        tags=tags_of(fields),
        restricted=restricted,
        names=names,
    )


def _take_restricted(fields: dict[str, Any]) -> bytes:
    """Remove the restricted fields from a body, and return them as JSON.

    A wrong form or place is an error, because everybody would see the fields otherwise.
    """
    restricted = fields.pop(RESTRICTED, None) or {}
    is_valid = isinstance(restricted, dict) and all(
        (who == "anyone" or is_grantee(who)) and isinstance(each, dict)
        for who, each in restricted.items()
    )
    if not is_valid or any(RESTRICTED in card for card in cards_of(fields)):
        example = '{"alice": {"price": 3}, "group:finance": {"cost": 2}}'
        raise error(
            "INVALID_REQUEST",
            reason=f"write {RESTRICTED} beside the card, not in it, and like {example}",
        )
    return _encode(restricted) if restricted else b""


def _read_address(uri: str) -> _Address:
    """Split `ADDRESS` or `mq9://HOST/ADDRESS`, each with an optional `~TOKEN`."""
    public, _, token = uri.partition("~")
    mailbox = public
    if public.startswith(URI_PREFIX):
        _host, _, mailbox = public[len(URI_PREFIX) :].partition("/")
    return _Address(public, mailbox, token)


def address_in_card(fields: dict[str, Any]) -> _Address:
    """Return the `mailbox` of a card in the body, if it is a valid mq9 address."""
    for card in cards_of(fields):
        uri = card.get("mailbox")
        if not isinstance(uri, str) or not uri.isprintable():
            continue
        address = _read_address(uri.strip())
        if not _is_valid(check_public_address, address.mailbox):
            continue
        if not address.token or _is_valid(check_token, address.token):
            return address
    return _NO_ADDRESS


def _is_valid(check: Callable[..., bytes], text: str, *arguments: str) -> bool:
    """Return whether `check` accepts the text."""
    try:
        check(text.encode(), *arguments)
    except RequestError:
        return False
    return True


def _decode_object(payload: bytes) -> dict[str, Any]:
    try:
        return _body.decode(shallow(payload))
    except msgspec.ValidationError:
        raise error("INVALID_REQUEST", reason="the body must be a JSON object") from None
    except (msgspec.MsgspecError, UnicodeError) as failure:
        raise error("INVALID_REQUEST", reason=f"the body is not JSON: {failure}"[:300]) from None


def _stripped(text: str | None) -> str:
    return (text or "").strip()


def asks_for_pauses(payload: bytes) -> bool:
    """Return whether a DISCOVER has the option `pauses`. Raises INVALID_REQUEST."""
    return bool(decode(_discover, payload).pauses)


def parse_discover(payload: bytes, visibility: Visibility = PUBLIC) -> DiscoverParams:
    """Parse the body of a DISCOVER; an empty body means `{}`.

    Raises INVALID_REQUEST with the name of the wrong field.
    """
    body = decode(_discover, payload)
    for field in ("text", "semantic"):
        if len(getattr(body, field) or "") > QUERY_TEXT_CHARS_MAX:
            raise error(
                "INVALID_REQUEST",
                reason=f"{field} is longer than {QUERY_TEXT_CHARS_MAX} characters",
            )
    semantic, text = _stripped(body.semantic), _stripped(body.text)
    name, prefix = _stripped(body.name), _stripped(body.prefix)
    if name.endswith("*"):
        name, prefix = "", name[:-1]
    if body.check_grant and not all(
        rule.is_for_mailboxes or rule.permits(name) for rule in visibility.rules
    ):
        raise error("AGENT_NOT_FOUND")
    limit = bounded(
        "limit", body.limit, limits.DISCOVER_LIMIT_DEFAULT, 1, limits.DISCOVER_LIMIT_MAX
    )
    page = bounded("page", body.page, 1, 1, limits.DISCOVER_DEPTH_MAX + 1) - 1
    if page * limit >= limits.DISCOVER_DEPTH_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"pages contain the first {limits.DISCOVER_DEPTH_MAX} agents; "
            "use filters for others",
        )
    if body.min_score is not None and not 0 <= body.min_score <= 1:
        raise error("INVALID_REQUEST", reason="min_score must be 0 to 1")
    return DiscoverParams(
        query=semantic or text,
        mode=_mode(body.mode, semantic, text),
        limit=limit,
        page=page,
        tags=_words("tags", body.tags),
        statuses=_words("status", body.status),
        name=name,
        prefix=prefix,
        state=_stripped(body.state).lower(),
        version=str(body.version).strip() if body.version is not None else "",
        min_score=body.min_score,
        explain=bool(body.explain),
        owner=_stripped(body.owner),
        verified=bool(body.verified),
        visibility=visibility,
    )


def _mode(requested: str | None, semantic: str, text: str) -> str:
    mode = (requested or "auto").lower()
    if mode not in MODES:
        raise error("INVALID_REQUEST", reason=f"mode must be one of {', '.join(MODES)}")
    if not semantic and not text:
        return "list"
    if mode != "auto":
        return mode
    return "hybrid" if semantic else "keyword"


def _words(field: str, value: list[str] | str | None) -> frozenset[str]:
    parts = value.split(",") if isinstance(value, str) else value or []
    if len(parts) > limits.TAGS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {limits.TAGS_MAX} {field}")
    return frozenset(word.lower() for part in parts if (word := part.strip()))


def _string(fields: dict[str, Any], key: str) -> str:
    value = fields.get(key)
    if value is None:
        return ""
    if not isinstance(value, str):
        raise error("INVALID_REQUEST", reason=f"{key} must be a string")
    return value.strip()


def _check_name(field: str, value: str, bytes_max: int) -> None:
    if len(value.encode()) > bytes_max:
        raise error("INVALID_REQUEST", reason=f"{field} is longer than {bytes_max} bytes")
    if _CONTROL.search(value):
        raise error("INVALID_REQUEST", reason=f"{field} contains characters that are not printable")


def _seconds(fields: dict[str, Any], key: str, maximum: int) -> int | None:
    """Return a duration; 0 means none.

    If the field is an object or a list, it belongs to the agent and the broker ignores it.
    """
    value = fields.get(key)
    if value is None or isinstance(value, (dict, list)):
        return None
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
        raise error(
            "INVALID_REQUEST", reason=f"{key} must be a whole number of seconds from 0 to {maximum}"
        )
    return value


def _label(fields: dict[str, Any]) -> str:
    """Return the field `version` of the body, or else of its card."""
    for source in (fields, card_of(fields) or {}):
        value = source.get("version")
        if isinstance(value, (str, int)) and not isinstance(value, bool):
            return str(value).strip()[:LABEL_CHARS_MAX]
    return ""


def status_matches(statuses: frozenset[str], status: str) -> bool:
    """Return whether `status` passes the status filter of a DISCOVER."""
    return bool(statuses & ANY_STATUS) or status.lower() in statuses
