"""The lines of the content policy, and what they find in a message.

docs/run/security.md explains them to operators.

check    >          card=reject secret=quarantine  into=review.in
check    hr.>       staff-id=tag                   unless=group:recruiters
check    support.>  guard=shield                   guard-down=tag
pattern  staff-id   EMP-[0-9]{6}
example  banking    What is the balance of my savings account?
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from enum import IntEnum
from typing import Final, NamedTuple

from mq9.access.lines import Line, lines_of_kind, words_of
from mq9.access.principal import grantee_in, is_grantee, is_name
from mq9.common.config.limits import (
    CHECK_LINES_MAX,
    EXAMPLES_MAX,
    GRANT_CHARS_MAX,
    GUARD_CHARS_MAX,
    PATTERN_CHARS_MAX,
    PATTERNS_MAX,
    POLICY_SEARCH_BYTES_MAX,
    SENTENCE_CHARS_MAX,
    TOPIC_SENTENCES_MAX,
)
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, error
from mq9.nats.subjects import is_valid_subscription, matches_tokens
from mq9.policy.detectors import Coverage, Detector, check_pattern
from mq9.policy.examples import Examples
from mq9.policy.kinds import FILE_KINDS, TEXT_KINDS
from mq9.policy.readers import Reader, read_here
from mq9.policy.sentences import unfinished_chars
from mq9.policy.tables import with_open_tables
from mq9.policy.texts import as_utf8, attachments_of, is_json
from mq9.protocol import headers
from mq9.protocol.address import check_address
from mq9.protocol.headers import is_sealed, lines

INJECTION: Final = "injection"
UNCHECKED: Final = "unchecked"  # the model has not read the message
PARTIAL: Final = "partial"  # only the beginning of the payload was searched
GUARD: Final = "guard"  # the verdict of a guard
UNGUARDED: Final = "unguarded"  # the guard has given none
KINDS: Final = (*TEXT_KINDS, *FILE_KINDS, "sealed", "unsealed", INJECTION, UNCHECKED, PARTIAL)
# Documents of earlier releases can have patterns with these names, which keep their meaning.
_REPLACEABLE_KINDS: Final = frozenset(("phone", "ssn"))
_RESERVED_NAMES: Final = frozenset((*KINDS, "into", "unless"))
_ATTACHED_FILE_KINDS: Final = ("program", "archive")

_ADDRESSES_CACHED: Final = 16_384
_SPACED_SIGN: Final = re.compile(r" ?([=,]) ?")
_is_kind_name: Final = re.compile(r"[a-z][a-z0-9-]{0,39}").fullmatch
# Ids, addresses with owner tokens and traces are not written by people. The first line of the block
# is no header.
_TECHNICAL_LINES: Final = lines(
    "mq9-msg-id",
    "mq9-task",
    "mq9-session",
    "mq9-alternatives",
    "mq9-sealed",
    "mq9-answered",  # Only a broker writes it, and the name of a user can be a mail address.
    "nats-msg-id",
    "traceparent",
    "tracestate",
)
_begins_sealed_value: Final = re.compile(rb'\{\s*+"\$sealed"\s*+:\s*+"').match
_ENVELOPE_BYTES: Final = f"{string.ascii_letters}{string.digits}_ +/=".encode()
SEALED_START: Final = b"\4"  # a point of the curve, see docs/design/encryption.md#envelope


class Action(IntEnum):
    """What happens to a message. The highest action of all findings applies."""

    TAG = 1
    QUARANTINE = 2
    REJECT = 3

    def __str__(self) -> str:
        return self.name.lower()


class Guard(NamedTuple):
    """The agent that decides about the messages of a line."""

    name: str
    user: str  # who may register it, besides the operator
    when_down: Action | None  # None: the sender must retry


class Finding(NamedTuple):
    """A kind that a line has found. It never contains the text."""

    kind: str
    number: int  # how often
    action: Action
    check: Check
    place: str = "the payload"


@dataclass(frozen=True, slots=True, eq=False)
class Check:
    """One `check` line. `str(check)` is the line with single spaces."""

    text: str
    where: tuple[bytes, ...]  # the tokens of the address or pattern
    actions: Mapping[str, Action]  # by kind
    into: bytes  # the quarantine; empty if the line needs none
    unless: frozenset[str]  # users and groups, as in grants
    detector: Detector
    # for a text that is too long, unless the line has `partial=`: the highest action for its kinds
    for_rest: Action | None
    blocking: Detector  # for the kinds in text whose action is more than a tag
    topics: tuple[str, ...]  # the kinds that examples define
    examples: Examples
    for_unread: Action  # for a text that the model has not compared with the topics
    guard: Guard | None

    @property
    def needs_model(self) -> bool:
        return bool(self.topics) or INJECTION in self.actions

    @property
    def can_wait(self) -> bool:
        """Whether a message may have to wait for a verdict."""
        return self.guard is not None or self.needs_model

    @property
    def blocks_topics(self) -> bool:
        """Whether the action for one of its topics is more than a tag."""
        return any(self.actions[topic] is not Action.TAG for topic in self.topics)

    def __str__(self) -> str:
        return self.text

    def find(self, header: bytes, payload: bytes, read: Reader = read_here) -> list[Finding]:
        """Everything in a message, except what needs the model."""
        is_sealed = is_sealed_message(header, payload)
        findings = self.find_in_text(payload, "the payload", read, is_sealed=is_sealed)
        if header and self.detector and not headers.ONLY_MSG_ID.fullmatch(header):
            findings += self.find_in_text(searched_headers(header), "the headers", read)
        for kind in self.actions:
            if kind in FILE_KINDS and _is_file_of_kind(kind, payload, read):
                findings += self.found(kind)
        findings += self._find_attached_files(payload, "the payload", read)
        return findings + self.found("sealed" if is_sealed else "unsealed")

    def find_in_value(self, value: bytes, place: str, read: Reader = read_here) -> list[Finding]:
        """Everything in a result, an event or a snapshot of a task, which are JSON."""
        is_sealed = is_sealed_value(value)
        return [
            *self.find_in_text(value, place, read, is_sealed=is_sealed),
            *self._find_attached_files(value, place, read),
            *self.found("sealed" if is_sealed else "unsealed", place),
        ]

    def _find_attached_files(self, content: bytes, place: str, read: Reader) -> list[Finding]:
        kinds = [kind for kind in _ATTACHED_FILE_KINDS if kind in self.actions]
        if not kinds:
            return []
        attached, may_have_more = read(_attached_kinds, content)
        found = [kind for kind in kinds if kind in attached]
        findings = [finding for kind in found for finding in self.found(kind, place)]
        is_reported_with_text = PARTIAL in self.actions or self.for_rest is not None
        if may_have_more and not is_reported_with_text:
            findings.append(Finding(PARTIAL, 1, Action.TAG, self, place))
        return findings

    def unscored_rest(self) -> Finding:
        """Return the finding for text that has no score for prompt injection, because of a limit.

        Its action is never stricter than that for the highest score.
        """
        for_unread = self.actions.get(PARTIAL, self.actions[UNCHECKED])
        return Finding(PARTIAL, 1, min(for_unread, self.actions[INJECTION]), self)

    def find_in_verdict(self, verdict: frozenset[str] | None, place: str) -> list[Finding]:
        """Return the findings for the model's topics. `verdict` is None if it read nothing."""
        if verdict is None:
            return [Finding(UNCHECKED, 1, self.for_unread, self, place)]
        findings = [
            Finding(topic, 1, self.actions[topic], self, place)
            for topic in self.topics
            if topic in verdict
        ]
        if PARTIAL in verdict:
            strictest = max(self.actions[topic] for topic in self.topics)
            findings.append(Finding(PARTIAL, 1, self.actions.get(PARTIAL, strictest), self, place))
        return findings

    def find_without_model(self, passed: Check | None) -> list[Finding]:
        """The findings for a message from another line, which cannot wait for the model."""
        earlier = passed.actions if passed is not None else {}
        if any(
            topic not in earlier or earlier[topic] < self.actions[topic] for topic in self.topics
        ):
            return self.find_in_verdict(None, "the payload")
        has_only_topics = self.topics and INJECTION not in self.actions
        return [] if has_only_topics else self.found(UNCHECKED)

    def undecided_chars(self, text: str) -> int:
        """How many characters at the end of live output can still become part of a violation."""
        in_sentence = unfinished_chars(text) if self.blocks_topics else 0
        return max(in_sentence, self.blocking.undecided_chars(text))

    def find_in_text(
        self, text: bytes, place: str, read: Reader = read_here, *, is_sealed: bool = False
    ) -> list[Finding]:
        """Find the kinds that have an expression.

        The broker cannot search encrypted text, so it accepts any length.
        """
        counts, coverage = read(self.detector.count, text) if self.detector else ({}, Coverage())
        findings = [
            Finding(kind, number, self.actions[kind], self, place)
            for kind, number in counts.items()
        ]
        if len(text) <= POLICY_SEARCH_BYTES_MAX:
            if not coverage.is_complete:  # Long lists of ids are common, and always accepted.
                findings.append(Finding(PARTIAL, 1, Action.TAG, self, place))
            return findings
        if PARTIAL in self.actions or self.for_rest is None:
            return findings + self.found(PARTIAL, place)
        return [
            *findings,
            Finding(PARTIAL, 1, Action.TAG if is_sealed else self.for_rest, self, place),
        ]

    def permits(self, text: str, read: Reader = read_here) -> bool:
        """Whether a text from another message may enter the mailbox without a review."""
        return all(
            each.action is Action.TAG
            for each in self.find_in_text(text.encode(errors="replace"), "the context", read)
        )

    def found(self, kind: str, place: str = "the payload") -> list[Finding]:
        """The finding of this kind, if the line has an action for it."""
        return [Finding(kind, 1, self.actions[kind], self, place)] if kind in self.actions else []


def _is_file_of_kind(kind: str, payload: bytes, read: Reader) -> bool:
    if kind == "not-json":  # The other kinds need only the first bytes.
        return not read(is_json, payload)
    return FILE_KINDS[kind](payload)


def _attached_kinds(content: bytes) -> tuple[list[str], bool]:
    """Return the kinds of the attached files, and whether the unread rest can have more."""
    files = [each.data for each in attachments_of(content)]
    kinds = [kind for kind in _ATTACHED_FILE_KINDS if any(map(FILE_KINDS[kind], files))]
    return kinds, len(content) > POLICY_SEARCH_BYTES_MAX and b"\0" not in as_utf8(content)


def searched_headers(header: bytes) -> bytes:
    """What the lines read of a header block."""
    # `without` would also remove the text after a single CR or LF, which the policy must see.
    status_line = header.partition(b"\r")[0]
    return with_open_tables(_TECHNICAL_LINES.sub(b"", header.removeprefix(status_line)))


def is_sealed_message(header: bytes, payload: bytes) -> bool:
    """Whether the message has the form of an encrypted one."""
    return payload.startswith(SEALED_START) and is_sealed(header)


def is_sealed_value(value: bytes) -> bool:
    """Whether a JSON value has the form of an encrypted one."""
    start = _begins_sealed_value(value)
    if start is None:
        return False
    # One expression for the whole value would take several times as long.
    envelope, _, end = value[start.end() :].partition(b'"')
    return bool(envelope) and end.lstrip() == b"}" and not envelope.translate(None, _ENVELOPE_BYTES)


def searched_content(header: bytes, payload: bytes, beginning: bytes) -> bytes:
    """What the lines read of a message by reference: the beginning of its object.

    A sealed reference counts too.
    """
    return payload + beginning if is_sealed_message(header, payload) else beginning


def summary(findings: Iterable[Finding]) -> dict[str, int]:
    """How often each kind was found. Several lines can find the same."""
    numbers: dict[str, int] = {}
    for (kind, _), number in {(each.kind, each.place): each.number for each in findings}.items():
        numbers[kind] = numbers.get(kind, 0) + number
    return numbers


def describe(findings: Iterable[Finding]) -> str:
    """For example `card (2), iban (1)`."""
    return ", ".join(f"{kind} ({number})" for kind, number in summary(findings).items())


def violation(findings: list[Finding], remark: str = "") -> Mq9Error:
    """The error for these findings, of which there is at least one."""
    places = " and ".join(dict.fromkeys(each.place for each in findings))
    if all(each.kind == PARTIAL for each in findings):
        limit = f"{POLICY_SEARCH_BYTES_MAX} bytes"
        if findings[0].check.topics:
            limit += f" and {TOPIC_SENTENCES_MAX} sentences"
        if findings[0].check.guard is not None:
            limit = f"text of up to {GUARD_CHARS_MAX} characters"
        remark += f"; only {limit} can be searched, and the line needs partial=tag to accept more"
    failure = error("POLICY_VIOLATION", reason=f"{describe(findings)} in {places}{remark}")
    failure.fields = {"findings": summary(findings), "line": findings[0].check.text}
    return failure


class Checks:
    """The content policy in one version of the access document; false without a `check` line."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Read the `check`, `pattern` and `example` lines, and ignore all others.

        Raises INVALID_REQUEST with the number of a wrong line.
        """
        self._patterns: dict[str, str] = {}
        self._checks: dict[tuple[bytes, ...], Check] = {}
        self._topics_by_text: dict[str, set[str]] = {}
        own = list(lines_of_kind(lines, "check", "pattern", "example"))
        # A kind may be defined after its use.
        _add_lines(own, "pattern", self._add_pattern)
        _add_lines(own, "example", self._add_example)
        self.examples = Examples(self._topics_by_text)
        _add_lines(own, "check", self._add_check)
        self._by_exactness = sorted(
            self._checks.values(),
            key=lambda check: [_EXACTNESS.get(each, 0) for each in check.where],
        )
        # their addresses
        self.quarantines = frozenset(check.into for check in self._checks.values() if check.into)
        self.guards = frozenset(check.guard.name for check in self._checks.values() if check.guard)
        self.names: ClusterNames | None = None  # the broker sets it before the first message
        self._lines_by_address: dict[bytes, Check | None] = {}

    def __bool__(self) -> bool:
        return bool(self._checks)

    @property
    def only_line(self) -> Check | None:
        """The `check` line, if there is exactly one."""
        return self._by_exactness[0] if len(self._checks) == 1 else None

    @property
    def has_topics(self) -> bool:
        """Whether a line needs the examples."""
        return any(check.topics for check in self._checks.values())

    @property
    def has_phone_or_ssn(self) -> bool:
        """Whether a line needs one of these built-in kinds."""
        built_in = _REPLACEABLE_KINDS - self._patterns.keys()
        return any(not built_in.isdisjoint(check.actions) for check in self._checks.values())

    def lines_for(self, addresses: Iterable[bytes], grantees: set[str]) -> Iterator[Check]:
        """The lines that apply to a message that a user sends to these mailboxes.

        `grantees`: see `Principal`.
        """
        for check in dict.fromkeys([self.line_for(address) for address in addresses if address]):
            if check is not None and check.unless.isdisjoint(grantees):
                yield check

    def lines_for_agent(self, name: bytes, *, is_any: bool = False) -> list[Check]:
        """The line for a card: that for `$agents.NAME`, or else that for the name.

        `is_any`: also those of all other agents.
        """
        own = [check for check in self._by_exactness if check.where[0] == b"$agents"]
        tokens = [b"$agents", *name.split(b".")]
        check = next((each for each in own if matches_tokens(each.where, tokens)), None)
        check = check or self._checks.get((b"$agents",)) or self._most_exact(name)
        return [
            each for each in dict.fromkeys([check, *(own if is_any else ())]) if each is not None
        ]

    def line_for(self, address: bytes) -> Check | None:
        """Return the line that decides for a mailbox, or None."""
        if address not in self._lines_by_address:
            if len(self._lines_by_address) >= _ADDRESSES_CACHED:
                self._lines_by_address.clear()
            self._lines_by_address[address] = self._line_for(address)
        return self._lines_by_address[address]

    def _line_for(self, address: bytes) -> Check | None:
        # a line for its cluster, else as if it were in this one
        if self.names is not None and self.names.peer_of(address):
            check = self._most_exact(self.names.in_grants(address))
            return (
                check
                if check is not None and check.where[0] == b"$peers"
                else self._most_exact(address.rpartition(b"@")[0])
            )
        return self._most_exact(address)

    def _most_exact(self, address: bytes) -> Check | None:
        tokens = address.split(b".")
        return next(
            (check for check in self._by_exactness if matches_tokens(check.where, tokens)), None
        )

    def _add_pattern(self, line: str) -> None:
        _, name, pattern = (*line.split(None, 2), "", "")[:3]
        if not (pattern and _is_kind_name(name)):
            raise ValueError(
                "write pattern NAME EXPRESSION, with a-z, 0-9 and - in the name: pattern staff-id EMP-[0-9]{6}"
            )
        if name in self._patterns or (name in _RESERVED_NAMES and name not in _REPLACEABLE_KINDS):
            raise ValueError(f"the name {name} is in use: choose another one for the pattern")
        if len(self._patterns) == PATTERNS_MAX or len(pattern) > PATTERN_CHARS_MAX:
            raise ValueError(f"at most {PATTERNS_MAX} patterns of {PATTERN_CHARS_MAX} characters")
        try:
            check_pattern(pattern)
        except ValueError as failure:
            raise ValueError(f"pattern {name}: {failure} (the syntax is that of RE2)") from None
        self._patterns[name] = pattern

    def _add_example(self, line: str) -> None:
        _, topic, *words = (*line.split(), "")
        text = " ".join(words).strip()
        if not (text and _is_kind_name(topic)):
            raise ValueError(
                "write example TOPIC TEXT, with a-z, 0-9 and - in the topic: "
                "example banking What is my balance?"
            )
        if topic in _RESERVED_NAMES or topic in self._patterns:
            raise ValueError(f"the name {topic} is in use: choose another one for the topic")
        if len(text) > SENTENCE_CHARS_MAX:
            raise ValueError(f"an example has at most {SENTENCE_CHARS_MAX} characters")
        self._topics_by_text.setdefault(text, set()).add(topic)
        if len(self._topics_by_text) > EXAMPLES_MAX:
            raise ValueError(f"at most {EXAMPLES_MAX} different examples")

    def _add_check(self, line: str) -> None:
        _, where, *words = (*words_of(_SPACED_SIGN.sub(r"\1", " ".join(words_of(line)))), "")
        text = " ".join(("check", where, *words)).rstrip()
        self._check_limits(text)
        tokens = tokens_of(where)
        if not tokens:
            raise ValueError(
                "write check WHERE KIND=ACTION with one address or pattern, for example: check orders.> card=reject"
            )
        if tokens in self._checks:
            raise ValueError(
                f"there is another check line for {where}: write all kinds in one line"
            )
        values = _values(filter(None, words))
        into, unless = values.pop("into", ""), _exempt_users(values.pop("unless", ""))
        # In a document of an earlier release, `guard` can be the name of a pattern or a topic.
        is_kind = GUARD in self._patterns or GUARD in self.examples.topics
        guard = _take_guard(values) if GUARD in values and not is_kind else None
        actions = {kind: self._action(kind, word) for kind, word in values.items()}
        if guard is not None:  # Any sender could otherwise hide a text from the guard.
            actions.setdefault("sealed", Action.REJECT)
        topics = tuple(kind for kind in actions if kind in self.examples.topics)
        in_text = [kind for kind in actions if kind in TEXT_KINDS or kind in self._patterns]
        blocked = frozenset(kind for kind in in_text if actions[kind] is not Action.TAG)
        for_topics = max((actions[topic] for topic in topics), default=Action.TAG)
        for_unread = actions.get(UNCHECKED, for_topics)
        if INJECTION in actions:
            actions.setdefault(UNCHECKED, Action.TAG)
        self._checks[tokens] = Check(
            text=text,
            where=tokens,
            actions=actions,
            into=_quarantine(into, actions, guard),
            unless=unless,
            detector=Detector(frozenset(actions), self._patterns),
            for_rest=max((actions[kind] for kind in (*in_text, *topics)), default=None),
            blocking=Detector(blocked, self._patterns),
            topics=topics,
            examples=self.examples,
            for_unread=for_unread,
            guard=guard,
        )

    def _check_limits(self, text: str) -> None:
        """Raise ValueError if one more check line with this text would exceed a limit."""
        if (
            len(self._checks) == CHECK_LINES_MAX
            or len(text) > GRANT_CHARS_MAX
            or not text.isprintable()
        ):
            raise ValueError(
                f"at most {CHECK_LINES_MAX} check lines of {GRANT_CHARS_MAX} characters, without control characters"
            )

    def _action(self, kind: str, word: str) -> Action:
        known = (*KINDS, *self._patterns, *self.examples.topics)
        if kind not in known:
            hint = "".join(
                f" (did you mean {each}?)" for each in get_close_matches(kind, known, 1, 0.5)
            )
            raise ValueError(
                f"unknown kind {kind}{hint}: the kinds are {', '.join(KINDS)}, "
                "and the names of patterns and of topics with examples"
            )
        action = Action.__members__.get(word.upper())
        if action is None:
            raise ValueError(f"{kind}={word}: the actions are reject, quarantine and tag")
        if kind in (INJECTION, UNCHECKED) and action is Action.REJECT:
            raise ValueError(
                f"{kind}=reject: the score for prompt injection is wrong too often; write tag or quarantine"
            )
        return action


_EXACTNESS: Final = {b"*": 1, b">": 2}  # a word comes before both


def _add_lines(lines: list[Line], kind: str, add: Callable[[str], None]) -> None:
    for line in lines:
        if line.kind == kind:
            try:
                add(line.text)
            except ValueError as failure:
                raise line.invalid(failure) from None


def tokens_of(where: str) -> tuple[bytes, ...]:
    """The tokens of one address or pattern; empty if it is neither."""
    tokens = tuple(where.encode().split(b"."))
    names = b"".join(token for token in tokens if token not in _EXACTNESS)
    return (
        tokens
        if where and is_valid_subscription(where.encode()) and set(b"*>,=~").isdisjoint(names)
        else ()
    )


def _values(words: Iterable[str]) -> dict[str, str]:
    values: dict[str, str] = {}
    for word in words:
        name, _, value = word.partition("=")
        if not value or "=" in value:
            raise ValueError(
                f"{word}: write KIND=ACTION with spaces between them, for example: card=reject secret=tag"
            )
        if name.lower() in values:
            raise ValueError(f"{name}= is there twice")
        values[name.lower()] = value
    return values


def _exempt_users(names: str) -> frozenset[str]:
    """The users and groups in the value of `unless`. Raises ValueError."""
    exempt = frozenset(grantee_in(word) for word in names.split(",") if word)
    if wrong := [who for who in exempt if not is_grantee(who)]:
        raise ValueError(f"unless={wrong[0]}: write the name of a user, or group:NAME")
    return exempt


def _take_guard(values: dict[str, str]) -> Guard:
    """Remove the words about the guard from those of a line. Raises ValueError."""
    name, when_down = values.pop(GUARD), values.pop("guard-down", "retry").lower()
    if name.upper() in Action.__members__ or not is_name(name):
        raise ValueError(f"guard={name}: write the name of one agent, for example: guard=shield")
    user = values.pop("guard-user", name)
    if not is_name(user):
        raise ValueError(f"guard-user={user}: write the name of one user")
    if when_down not in ("retry", "tag", "quarantine"):
        raise ValueError(f"guard-down={when_down}: write retry, tag or quarantine")
    return Guard(name, user, Action.__members__.get(when_down.upper()))


def _quarantine(into: str, actions: Mapping[str, Action], guard: Guard | None) -> bytes:
    is_needed = Action.QUARANTINE in (*actions.values(), guard and guard.when_down)
    is_for_verdicts = into and guard is not None
    if bool(into) is not is_needed and not is_for_verdicts:
        raise ValueError(
            "the action quarantine and into= belong together, for example: secret=quarantine into=review.in"
        )
    try:
        return check_address(into.encode(), "extended") if into else b""
    except Mq9Error as failure:
        raise ValueError(
            f"into= needs the public address of a mailbox: {failure.text.partition(': ')[2]}"
        ) from None
