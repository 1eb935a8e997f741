"""Grants: the lines that decide what a client may do.

`docs/run/access.md` explains them to operators.

`parse_grant` reads one line, and `Grants.decide` applies all lines to one operation of a client. A
session can keep the decision until its `valid_until_ms`, or until the lines change.

The conditions `priority`, `until` and `from` select the cases to which a line applies. `max-bytes`
and `rate` are limits: a `may` line permits what is within all its limits, and a `never` line
forbids what exceeds one of them.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from math import inf
from typing import Any, Final, NamedTuple

from broker_node.access.rules.principal import (
    OPERATOR_NAME,
    WORD_PREFIX,
    Principal,
    grantee_in,
    is_grantee,
)
from mq9.access.lines import words_of
from mq9.access.tenants import GROUP_PREFIX
from mq9.common.config.limits import GRANT_CHARS_MAX, GRANTS_MAX
from mq9.errors import error
from mq9.nats.subjects import has_wildcard, is_valid_subscription
from mq9.protocol.address import OWN_LETTERS

OPERATIONS: Final = ("send", "receive", "manage", "publish", "subscribe")
PRIORITIES: Final = frozenset(("critical", "urgent", "normal", "low"))
_WILDCARDS: Final = {b"*": b"*", b">": b">"}
# The name of a stream or a bucket is one token, so `acme_*` stands for all names that begin with
# `acme_`.
_PREFIX_WORDS_MAX: Final = 4
_NAME_PREFIX: Final = re.compile(
    rf"(?<!\S)(\$(?:js|KV|O)\.(?:[^\s.*>_]++_){{1,{_PREFIX_WORDS_MAX}}})\*(?![^\s.])"
)

_invalid: Final = partial(error, "INVALID_REQUEST")


@dataclass(frozen=True, slots=True)
class Grant:
    """One `may` or `never` line. `str(grant)` is the line with single spaces."""

    text: str
    who: str
    is_never: bool
    operations: frozenset[str]
    where: bytes
    priorities: frozenset[str] = PRIORITIES
    max_bytes: float = inf
    rate: float = inf  # messages of one principal in one second
    until_ms: float = inf
    network: IPv4Network | IPv6Network | None = None

    def __str__(self) -> str:
        return self.text

    @property
    def has_limits(self) -> bool:
        return self.max_bytes < inf or self.rate < inf

    @property
    def is_for_all_messages(self) -> bool:
        return self.priorities == PRIORITIES and not self.has_limits

    def includes(self, address: str) -> bool:
        """Whether the line applies to clients with this IP address."""
        if self.network is None:
            return True
        ip = ip_address(address)
        return (getattr(ip, "ipv4_mapped", None) or ip) in self.network


def _parse_amount(units: dict[str, int], text: str) -> int:
    for unit, factor in units.items():
        number = text.removesuffix(unit)
        if number != text and number.isdecimal() and int(number) > 0:
            return int(number) * factor
    raise ValueError


def _parse_priorities(text: str) -> frozenset[str]:
    priorities = frozenset(text.split(","))
    if not priorities <= PRIORITIES:
        raise ValueError
    return priorities


def _parse_until(text: str) -> int:
    """Parse an ISO time into milliseconds since 1970. A bare date means the end of that day."""
    time = datetime.fromisoformat(text)
    day_s = 86_400 if len(text) <= len("2027-01-31") else 0
    return int((time.replace(tzinfo=time.tzinfo or UTC).timestamp() + day_s) * 1000)


class _Condition(NamedTuple):
    field: str  # of `Grant`
    parse: Callable[[str], Any]  # raises ValueError
    example: str
    operations: tuple[str, ...] = OPERATIONS


_CONDITIONS: Final = {
    "max-bytes": _Condition(
        "max_bytes",
        partial(_parse_amount, {"KiB": 1 << 10, "MiB": 1 << 20}),
        "64KiB",
        ("send", "publish"),
    ),
    "priority": _Condition(
        "priorities", _parse_priorities, "critical,urgent (or normal, low)", ("send",)
    ),
    "rate": _Condition("rate", partial(_parse_amount, {"/s": 1}), "100/s", ("send", "publish")),
    "until": _Condition("until_ms", _parse_until, "2027-01-31 or 2027-01-31T18:00"),
    "from": _Condition("network", ip_network, "10.0.0.0/8 or 2001:db8::/32"),
}


def parse_grant(line: str) -> Grant:
    """Read one line, which is neither empty nor a comment. Raises INVALID_REQUEST."""
    words = words_of(line)
    tail = " ".join(words[2:]).replace(" ,", ",").replace(", ", ",").split()
    if len(tail) < 2 or words[1] not in ("may", "never"):
        example = 'group:"Former admins"' if line.startswith("group:") else "planner"
        raise _invalid(
            reason=f"write WHO may WHAT WHERE or WHO never WHAT WHERE, for example: {example} may send, receive orders.>"
        )
    who, effect = grantee_in(words[0]), words[1]
    what, where, *conditions = tail
    text = " ".join((words[0], effect, what.replace(",", ", "), where, *conditions))
    if len(text) > GRANT_CHARS_MAX or not text.isprintable():
        raise _invalid(
            reason=f"a grant has at most {GRANT_CHARS_MAX} characters, and no control characters"
        )
    if who != "anyone" and not is_grantee(who):
        raise _invalid(reason=f"{who}: write the name of a client, group:NAME, or anyone")
    operations = frozenset(what.split(","))
    if not operations <= set(OPERATIONS):
        raise _invalid(reason=f"{what}: the operations are {', '.join(OPERATIONS)}")
    names = [
        token for token in _NAME_PREFIX.sub(r"\1", where).split(".") if token not in ("*", ">")
    ]
    if not is_valid_subscription(where.encode()) or set("*>,").intersection("".join(names)):
        raise _invalid(
            reason=f"{where}: write one address or pattern; * is one whole token, and > is one or more at the end"
        )
    fields = _parse_conditions(conditions, operations)
    return Grant(text, who, effect == "never", operations, where.encode(), **fields)


def _parse_conditions(words: list[str], operations: frozenset[str]) -> dict[str, Any]:
    """The fields of `Grant` for words such as `rate=100/s`."""
    fields: dict[str, Any] = {}
    for word in words:
        name, _, value = word.partition("=")
        condition = _CONDITIONS.get(name)
        if condition is None:
            raise _invalid(
                reason=f"{word}: the conditions are {', '.join(f'{name}=' for name in _CONDITIONS)}"
            )
        if condition.field in fields:
            raise _invalid(reason=f"{name}= is there twice: write two lines")
        if not operations <= set(condition.operations):
            raise _invalid(
                reason=f"{name}= is possible only for {' and '.join(condition.operations)}: write two lines"
            )
        try:
            fields[condition.field] = condition.parse(value)
        except ValueError:
            raise _invalid(reason=f"{word}: write for example {name}={condition.example}") from None
    return fields


# the line that decides for a valid owner token
OWNER: Final = parse_grant("owner may send, receive, manage >")
_OPERATOR: Final = parse_grant("operator may send, receive, manage, publish, subscribe >")


class _Rates(Counter[tuple[str, str]]):
    """The number of permitted messages in the current second, by line and principal."""

    second = 0

    def advance(self, now_ms: int) -> None:
        if self.second != now_ms // 1000:
            self.second = now_ms // 1000
            self.clear()


def ms_until_next_rate(now_ms: int) -> int:
    """The time until the rate limits start to count again, from 1 to 1000."""
    return 1000 - now_ms % 1000


@dataclass(slots=True, eq=False)
class Decision:
    """Whether a client may execute an operation at an address.

    If `is_conditional`, the decision depends on the message. For `send` and `publish`, call
    `is_message_permitted`. For a subscription, deliver a message only if `Grants.decide` permits a
    subscription to its subject.
    """

    is_permitted: bool
    line: Grant | None  # the line that decided; None: no line permits the operation
    valid_until_ms: float = inf
    is_conditional: bool = False
    exceptions: tuple[Grant, ...] = ()  # the `never` lines for a part of the messages
    _may: tuple[Grant, ...] = ()
    _name: str = ""
    _rates: _Rates = field(default_factory=_Rates)

    def is_ever_permitted(self, size_bytes: int, priority: str) -> bool:
        """Whether such a message can be permitted when `rate` permits one more."""
        never = (line for line in self.exceptions if priority in line.priorities)
        may = (line for line in self._may if priority in line.priorities)
        return all(line.has_limits and size_bytes <= line.max_bytes for line in never) and any(
            size_bytes <= line.max_bytes for line in may
        )

    def treats_alike(self, first: str, second: str) -> bool:
        """Return whether the same lines decide about messages with these two priorities."""
        lines = (*self.exceptions, *self._may)
        return all((first in line.priorities) == (second in line.priorities) for line in lines)

    def is_message_permitted(self, size_bytes: int, now_ms: int, priority: str = "normal") -> bool:
        """Check one message to send or publish, and count it for `rate` if it is permitted."""
        self._rates.advance(now_ms)

        def is_within_limits(line: Grant) -> bool:
            return size_bytes <= line.max_bytes and self._rates[line.text, self._name] < line.rate

        never = [line for line in self.exceptions if priority in line.priorities]
        if not all(line.has_limits and is_within_limits(line) for line in never):
            return False
        may = next(
            (line for line in self._may if priority in line.priorities and is_within_limits(line)),
            None,
        )
        if may is None:
            return False
        self._rates.update({(line.text, self._name) for line in (*never, may) if line.rate < inf})
        return True


def _name_prefixes(token: bytes) -> list[bytes]:
    """Return the prefix patterns that match a name: `KV_*` and `KV_acme_*` for `KV_acme_prices`."""
    words = token.split(b"_", _PREFIX_WORDS_MAX)
    return [b"_".join((*words[:count], b"*")) for count in range(1, len(words))]


@dataclass(slots=True, eq=False)
class _Node:
    """A token in a tree of patterns. The number of a line is its position in the file."""

    children: dict[bytes, _Node] = field(default_factory=dict)
    # their patterns end with this token
    lines: list[tuple[int, Grant]] = field(default_factory=list)
    # their patterns continue with `>`
    open_lines: list[tuple[int, Grant]] = field(default_factory=list)

    def add(self, number: int, line: Grant) -> None:
        node = self
        *tokens, last = line.where.split(b".")
        for token in tokens if last == b">" else (*tokens, last):
            node = node.children.setdefault(token, _Node())
        (node.open_lines if last == b">" else node.lines).append((number, line))

    def find(self, where: bytes, *, is_part_enough: bool) -> list[tuple[int, Grant]]:
        """The lines for all subjects that `where` matches.

        If a part is enough, also the lines for some of them.
        """
        found: list[tuple[int, Grant]] = []
        level = [self]
        is_special = where.startswith(b"$")
        for token in where.split(b"."):
            for node in level:
                found += node.open_lines
            if token == b">":
                return found + _lines_below(level) if is_part_enough else found
            if token == b"*" and is_part_enough:
                level = _children(level)
            else:
                keys = {token, b"*", *_name_prefixes(token)} if is_special else {token, b"*"}
                level = [
                    node.children[key]
                    for node in level
                    if node.children
                    for key in keys
                    if key in node.children
                ]
            if not level:
                return found
        return found + [line for node in level for line in node.lines]


def _children(level: list[_Node]) -> list[_Node]:
    return [child for node in level for child in node.children.values()]


def _lines_below(level: list[_Node]) -> list[tuple[int, Grant]]:
    """The lines of all descendants of these nodes."""
    found: list[tuple[int, Grant]] = []
    while level := _children(level):
        found += [line for node in level for line in (*node.lines, *node.open_lines)]
    return found


def _permission(
    may: list[Grant], never: list[Grant], where: bytes, name: str, rates: _Rates
) -> Decision:
    """Build the decision that permits an operation.

    At least one `may` line must apply, and the `never` lines must exclude only some messages.
    """
    # One line for all messages is enough. Else lines with a rate come last, because they count the
    # messages.
    always = next((line for line in may if line.is_for_all_messages), None)
    may = [always] if always is not None else sorted(may, key=lambda line: line.rate < inf)
    begins_with_wildcard = where[:1] in (b"*", b">")
    return Decision(
        is_permitted=True,
        line=may[0],
        valid_until_ms=min(line.until_ms for line in (*may, *never)),
        is_conditional=always is None or bool(never) or begins_with_wildcard,
        exceptions=tuple(never),
        _may=tuple(may),
        _name=name,
        _rates=rates,
    )


class Grants:
    """All grants of a document. Access is denied by default, and `never` overrides `may`."""

    def __init__(self, lines: Iterable[Grant], tenants: Iterable[str] = ()) -> None:
        self._tenants = {GROUP_PREFIX + name: name for name in tenants}
        self._rates = _Rates()
        self.by_grantee: dict[str, list[Grant]] = {}
        self._trees: defaultdict[tuple[str, bool, bool], _Node] = defaultdict(_Node)
        # of the patterns of each grantee; keys and values are the same
        self._tokens: dict[str, dict[bytes, bytes]] = {}
        for number, line in enumerate(lines):
            if number == GRANTS_MAX:
                raise error("LIMIT_EXCEEDED", reason=f"at most {GRANTS_MAX} grants")
            self._add(line.who, number, line)
            if line.is_never and line.who.startswith("group:"):
                self._add(line.who.replace("group:", f"group:{WORD_PREFIX}", 1), number, line)

    def _add(self, grantee: str, number: int, line: Grant) -> None:
        self.by_grantee.setdefault(grantee, []).append(line)
        # Subjects that begin with `$` have their own trees, so that no wildcard matches their
        # first token.
        self._trees[grantee, line.is_never, line.where.startswith(b"$")].add(number, line)
        self._tokens.setdefault(grantee, dict(_WILDCARDS)).update(
            (token, token) for token in line.where.split(b".")
        )

    @contextmanager
    def with_unused_rates(self) -> Iterator[None]:
        """Decide as at the start of a second. Messages in the block do not count afterwards."""
        counts = dict(self._rates)
        self._rates.clear()
        try:
            yield
        finally:
            self._rates.clear()
            self._rates.update(counts)

    def tenant_of(self, principal: Principal) -> str:
        """Return the tenant of a user, or an empty string if it belongs to none."""
        return min(
            (self._tenants[group] for group in principal.groups if group in self._tenants),
            default="",
        )

    def shape(self, grantees: Iterable[str], where: bytes) -> Hashable:
        """Return a key under which the decisions for an address can be cached.

        Addresses have the same shape if they differ only in tokens that no line of these grantees
        contains, such as `orders.17` and `orders.18`. `decide` has the same result for all of them.
        """
        if where.endswith(OWN_LETTERS):
            return where  # The lines name its last token without this ending.
        tokens = where.split(b".")
        shape: list[object] = [where[:1] if where.startswith((b"$", b"*", b">")) else None]
        if shape[0] == b"$" and len(tokens) > 1:
            shape.append(tuple(_name_prefixes(tokens[1])))
        for name in grantees:
            if known := self._tokens.get(name):
                shape += (name, *map(known.get, tokens))
        return tuple(shape) if len(shape) > 1 else where

    def decide(
        self,
        principal: Principal,
        operation: str,
        where: bytes,
        *,
        address: str,
        now_ms: int,
        is_owner: bool = False,
    ) -> Decision:
        """Whether the client at the IP address `address` may execute `operation`.

        `where` has wildcards only in subscriptions.

        The owner of a mailbox needs no `may` line. No line applies to the operator, who may do
        everything. Neither owner tokens nor lines for `anyone` permit anything to the user of a
        tenant. The lines for a mailbox also decide about its own dead letters.
        """
        if principal.name == OPERATOR_NAME:
            return Decision(True, _OPERATOR, _may=(_OPERATOR,))
        is_mailbox = operation not in ("publish", "subscribe") and not where.startswith(b"$")
        if is_mailbox:
            where = where.removesuffix(OWN_LETTERS)
        is_of_tenant = bool(self._tenants and self.tenant_of(principal))

        def applying(lines: list[Grant]) -> list[Grant]:
            return [
                line
                for line in lines
                if operation in line.operations
                and now_ms < line.until_ms
                and line.includes(address)
            ]

        who = principal.grantees
        never = applying(self._find(who, where, is_never=True))
        for line in never:
            if line.is_for_all_messages:
                return Decision(False, line, line.until_ms)
        if is_of_tenant:
            may = applying(self._find(who - {"anyone"}, where, is_never=False))
        else:
            may = [OWNER] if is_owner else applying(self._find(who, where, is_never=False))
        if not may:
            return Decision(False, None)
        if has_wildcard(where):
            never = applying(self._find(who, where, is_never=True, is_part_enough=True))
        return _permission(may, never, where, principal.name, self._rates)

    def _find(
        self, grantees: Iterable[str], where: bytes, *, is_never: bool, is_part_enough: bool = False
    ) -> list[Grant]:
        """The `may` or `never` lines of these grantees for an address, in the order of the file."""
        is_special = where.startswith(b"$")
        found: list[tuple[int, Grant]] = []
        for name in grantees:
            if tree := self._trees.get((name, is_never, is_special)):
                found += tree.find(where, is_part_enough=is_part_enough)
        found.sort()
        return [line for _, line in found]
