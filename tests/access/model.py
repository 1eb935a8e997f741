"""A naive model of grants: it lists all subjects that a pattern matches, and remembers all messages.

Patterns have at most three tokens. Subjects have up to four, and may contain the token `x`, which no pattern contains. So
a pattern that matches all these subjects of another pattern also matches every other subject of it.
"""

from itertools import product
from typing import Final, NamedTuple

from broker_node.access.rules.principal import Principal
from tests.nats.matching import matches

SUBJECTS: Final = [
    b".".join(tokens)
    for length in range(4)
    for tokens in product((b"a", b"b", b"x", b"$a", b"$x"), *[(b"a", b"b", b"x")] * length)
]
PATTERNS: Final = [
    b".".join(tokens)
    for tokens in (
        *product((b"a", b"b", b"$a", b"*", b">")),
        *product((b"a", b"b", b"$a", b"*"), (b"a", b"b", b"*", b">")),
        *product((b"a", b"b", b"$a", b"*"), (b"a", b"b", b"*"), (b"a", b"b", b"*", b">")),
    )
]
MATCHED: Final = {
    pattern: frozenset(subject for subject in SUBJECTS if matches(pattern, subject))
    for pattern in PATTERNS
}
DOLLAR: Final = frozenset(subject for subject in SUBJECTS if subject.startswith(b"$"))
# The same for grants: a wildcard in the first token does not match `$`.
COVERED: Final = {
    pattern: subjects - DOLLAR if pattern.startswith((b"*", b">")) else subjects
    for pattern, subjects in MATCHED.items()
}
NETWORKS: Final = {
    "10.0.0.1": ("10.0.0.1",),
    "10.0.0.0/24": ("10.0.0.1", "10.0.0.2"),
    "fd00::/8": ("fd00::1",),
}


class Client(NamedTuple):
    """A principal at an address."""

    principal: Principal
    address: str


class Line(NamedTuple):
    """The values in a grant, or None. The product reads `text`, and the model reads the values."""

    operation: str
    who: str
    effect: str
    where: bytes
    until_s: int | None = None
    network: str | None = None
    size_kib: int | None = None
    priority: str | None = None
    rate: int | None = None

    @property
    def text(self) -> str:
        conditions = {
            "until": self.until_s and f"1970-01-01T00:00:{self.until_s:02}",
            "from": self.network,
            "max-bytes": self.size_kib and f"{self.size_kib}KiB",
            "priority": self.priority,
            "rate": self.rate and f"{self.rate}/s",
        }
        words = [f"{name}={value}" for name, value in conditions.items() if value]
        return " ".join((self.who, self.effect, self.operation, self.where.decode(), *words))

    def applies(self, client: Client, operation: str, now_ms: int) -> bool:
        kind, _, group = self.who.partition(":")
        return (
            (
                group in client.principal.groups
                if kind == "group"
                else kind in ("anyone", client.principal.name)
            )
            and self.operation == operation
            and (self.until_s is None or now_ms < self.until_s * 1000)
            and (self.network is None or client.address in NETWORKS[self.network])
        )


class Subscriber:
    """What a client may subscribe to at one time."""

    def __init__(self, lines: list[Line], client: Client, now_ms: int) -> None:
        applying = [line for line in lines if line.applies(client, "subscribe", now_ms)]
        self._may = [COVERED[line.where] for line in applying if line.effect == "may"]
        self._never = {
            line.where: COVERED[line.where] for line in applying if line.effect == "never"
        }
        self.subjects = frozenset[bytes]().union(*self._may).difference(*self._never.values())

    def is_permitted(self, pattern: bytes) -> bool:
        subjects = COVERED[pattern]
        return any(subjects <= may for may in self._may) and not any(
            subjects <= never for never in self._never.values()
        )

    def exceptions(self, pattern: bytes) -> set[bytes]:
        return {where for where, subjects in self._never.items() if subjects & COVERED[pattern]}


class Sent:
    """All permitted messages, to check the next one."""

    def __init__(self, lines: list[Line]) -> None:
        self._lines = lines
        # sender, second, and a line that counts the message
        self._counted: list[tuple[str, int, Line]] = []

    def is_permitted(
        self, client: Client, address: bytes, size: int, priority: str, now_ms: int
    ) -> bool:
        name, second = client.principal.name, now_ms // 1000
        lines = [
            line
            for line in self._lines
            if line.applies(client, "send", now_ms)
            and address in COVERED[line.where]
            and line.priority in (None, priority)
        ]
        exceeded = [
            line
            for line in lines
            if (line.size_kib is not None and size > line.size_kib * 1024)
            or (line.rate is not None and self._counted.count((name, second, line)) >= line.rate)
        ]
        never = [line for line in lines if line.effect == "never"]
        may = [line for line in lines if line.effect == "may" and line not in exceeded]
        if not may or any(
            line in exceeded or (line.size_kib is None and line.rate is None) for line in never
        ):
            return False
        counting = {*never} if any(line.rate is None for line in may) else {*never, may[0]}
        self._counted += [(name, second, line) for line in counting]
        return True
