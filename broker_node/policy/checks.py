"""The lines of the content policy, and what they find in a message.

docs/run/security.md explains them to operators.

check    >          card=reject secret=quarantine  into=review.in
check    hr.>       staff-id=tag                   unless=group:recruiters
check    billing.>  card=allow
check    support.>  guard=shield                   guard-down=tag
pattern  staff-id   EMP-[0-9]{6}
example  banking    What is the balance of my savings account?

A `CheckLine` is one such line. A `Check` is what all lines of an address demand together.
"""

import re
import string
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from enum import IntEnum
from typing import Final, NamedTuple

from broker_node.access.rules.principal import grantee_in, is_grantee, is_name
from broker_node.policy.detectors import Detector, check_pattern
from broker_node.policy.examples import Examples
from broker_node.policy.kinds import FILE_KINDS, TEXT_KINDS
from broker_node.policy.precedence import Precedence, deciding_lines
from broker_node.policy.sentences import unfinished_chars
from broker_node.policy.tables import with_open_tables
from mq9.access.lines import Line, lines_of_kind, words_of
from mq9.common.config.limits import (
    CHECK_LINES_MAX,
    EXAMPLES_MAX,
    GRANT_CHARS_MAX,
    INJECTION_CHARS_MAX,
    PATTERN_CHARS_MAX,
    PATTERNS_MAX,
    POLICY_SEARCH_BYTES_MAX,
    SENTENCE_CHARS_MAX,
    TOPIC_SENTENCES_MAX,
)
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, error
from mq9.nats.subjects import is_valid_subscription, matches_tokens
from mq9.policy.readers import Reader, read_here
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

_SEARCH_LIMIT: Final = f"{POLICY_SEARCH_BYTES_MAX} bytes"
_TOPIC_LIMIT: Final = f"{_SEARCH_LIMIT} and {TOPIC_SENTENCES_MAX} sentences"
_SCORE_LIMIT: Final = f"text of up to {INJECTION_CHARS_MAX} characters"
_ALLOW: Final = "allow"  # in the place of an action: the kind is not checked
_NO_GUARD: Final = "$none"  # No agent can have this name.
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
    "mq9-input-digest",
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


@dataclass(frozen=True, slots=True, eq=False)
class CheckLine:
    """One `check` line. `str(line)` is the line with single spaces."""

    text: str
    where: tuple[bytes, ...]  # the tokens of the address or pattern
    kinds: tuple[str, ...]  # all that it names, also `guard`
    actions: Mapping[str, Action]  # by kind
    allowed: frozenset[str]  # the kinds that it turns off
    into: bytes  # the quarantine; empty if the line needs none
    unless: frozenset[str]  # users and groups, as in grants
    guard: Guard | None

    def __str__(self) -> str:
        return self.text

    def blocks(self, kind: str) -> bool:
        """Whether its action for this kind is more than a tag."""
        return self.actions.get(kind, Action.TAG) is not Action.TAG


class Finding(NamedTuple):
    """A kind that a line has found. It never contains the text."""

    kind: str
    number: int  # how often
    action: Action
    line: CheckLine
    place: str = "the payload"
    unread_by: str = ""  # for `partial` and `unchecked`: the kind that has not read the content
    limit: str = ""  # for `partial`: how much this kind can read

    @property
    def can_hold_task(self) -> bool:
        """Whether `quarantine` holds a new task. Otherwise it rejects the task."""
        is_of_guard = self.line.guard is not None and self.kind in (GUARD, UNGUARDED)
        return is_of_guard or INJECTION in (self.kind, self.unread_by)


class Check:
    """What the `lines` of an address demand together; the most specific one is the first.

    `exempting` are those whose `unless=` names the sender.
    """

    def __init__(
        self,
        lines: Sequence[CheckLine],
        patterns: Mapping[str, str],
        examples: Examples,
        exempting: frozenset[CheckLine] = frozenset(),
    ) -> None:
        self.lines = lines
        self.examples = examples
        self.unless = frozenset(who for line in lines for who in line.unless)  # of any line
        self.quarantines = frozenset(line.into for line in lines if line.into)
        self._patterns = patterns
        self._by_exempting: dict[frozenset[CheckLine], Check] = {}
        self._precedence = Precedence(lines, exempting)
        self._owners = owners = dict(self._precedence.owners)
        self.actions = {k: line.actions[k] for k, line in owners.items() if k in line.actions}
        self.guard = owners[GUARD].guard if GUARD in owners else None
        if self.guard is not None and self._precedence.qualifier("sealed", GUARD) is None:
            # Any sender could otherwise hide a text from the guard.
            self.actions["sealed"], owners["sealed"] = Action.REJECT, owners[GUARD]
        # the kinds that examples define
        self.topics = tuple(kind for kind in self.actions if kind in examples.topics)
        self._in_text = [kind for kind in self.actions if kind in TEXT_KINDS or kind in patterns]
        self.detector = Detector(frozenset(self._in_text), patterns)
        blocked = frozenset(kind for kind in self._in_text if owners[kind].blocks(kind))
        self.blocking = Detector(blocked, patterns)  # for those whose action is more than a tag

    def for_user(self, grantees: set[str]) -> Check | None:
        """Return what remains after `unless=`, or None. `grantees`: see `Principal`."""
        if self.unless.isdisjoint(grantees):
            return self
        exempting = frozenset(line for line in self.lines if not line.unless.isdisjoint(grantees))
        if exempting not in self._by_exempting:
            rest = Check(self.lines, self._patterns, self.examples, exempting)
            self._by_exempting[exempting] = rest
        rest = self._by_exempting[exempting]
        return rest if rest.actions or rest.guard else None

    def line_of(self, kind: str) -> CheckLine:
        """Return the line that counts for one of `actions`, or for `guard`."""
        return self._owners[kind]

    def has_guard_of(self, passed: Check) -> bool:
        """Whether all content that has passed the other check has met the guard of this one."""
        if self.guard is None or passed.guard != self.guard:
            return False
        return passed.exempt_from_guard <= self.exempt_from_guard

    @property
    def exempt_from_guard(self) -> frozenset[str]:
        """The users and groups whose messages the guard does not read."""
        own = self._owners[GUARD]
        return own.unless.union(*[line.unless for line in self.lines if not line.kinds])

    @property
    def can_hold_tasks(self) -> bool:
        """Whether a task may have to wait for a review."""
        return self.guard is not None or self.actions.get(INJECTION) is Action.QUARANTINE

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
        return "; ".join(map(str, self.lines))

    def find(self, header: bytes, payload: bytes, read: Reader = read_here) -> list[Finding]:
        """Everything in a message, except what needs the model."""
        is_sealed = is_sealed_message(header, payload)
        findings = self.find_in_text(payload, "the payload", read, is_sealed=is_sealed)
        if header and self.detector and not headers.ONLY_MSG_ID.fullmatch(header):
            findings += self.find_in_text(searched_headers(header), "the headers", read)
        for kind in self.actions:
            if kind in FILE_KINDS and _is_file_of_kind(kind, payload, read):
                findings += self.found(kind)
        findings += self._find_attached_files(payload, "the payload", read, is_sealed=is_sealed)
        return _with_one_rest(findings) + self.found("sealed" if is_sealed else "unsealed")

    def find_in_value(self, value: bytes, place: str, read: Reader = read_here) -> list[Finding]:
        """Everything in a result, an event or a snapshot of a task, which are JSON."""
        is_sealed = is_sealed_value(value)
        findings = self.find_in_text(value, place, read, is_sealed=is_sealed)
        findings += self._find_attached_files(value, place, read, is_sealed=is_sealed)
        return _with_one_rest(findings) + self.found("sealed" if is_sealed else "unsealed", place)

    def _find_attached_files(
        self, content: bytes, place: str, read: Reader, *, is_sealed: bool
    ) -> list[Finding]:
        kinds = [kind for kind in _ATTACHED_FILE_KINDS if kind in self.actions]
        if not kinds:
            return []
        attached, may_have_more = read(_attached_kinds, content)
        findings = [each for kind in kinds if kind in attached for each in self.found(kind, place)]
        if may_have_more:
            findings += self._unsearched_rest(kinds, place, is_sealed=is_sealed)
        return findings

    def unread(self, kind: str, word: str, place: str = "the payload", limit: str = "") -> Finding:
        """Return the finding `partial` or `unchecked` for content that this kind has not read.

        It has the action of the kind, unless a line gives one for the `word`.
        """
        if (line := self._precedence.qualifier(word, kind)) is not None:
            return Finding(word, 1, line.actions[word], line, place, kind, limit)
        action = self.actions.get(kind, Action.REJECT)  # A guard can reject.
        return Finding(word, 1, action, self._owners[kind], place, kind, limit)

    def _unsearched_rest(
        self, kinds: Sequence[str], place: str, *, is_sealed: bool
    ) -> list[Finding]:
        """Return the finding for a content that is longer than one search, if a kind needs one."""
        findings = [self.unread(kind, PARTIAL, place, _SEARCH_LIMIT) for kind in kinds]
        if is_sealed:  # The broker cannot search encrypted text, so it accepts any length.
            findings = [each._replace(action=Action.TAG) for each in findings]
        findings += [each._replace(limit=_SEARCH_LIMIT) for each in self.found(PARTIAL, place)]
        return [_strictest(findings)] if findings else []

    def unscored_rest(self) -> Finding:
        """Return the finding for text that has no score for prompt injection, because of a limit.

        Its action is never stricter than that for the highest score.
        """
        has_partial = self._precedence.qualifier(PARTIAL, INJECTION) is not None
        finding = self.unread(INJECTION, PARTIAL if has_partial else UNCHECKED, limit=_SCORE_LIMIT)
        if finding.action > self.actions[INJECTION]:
            finding = finding._replace(action=self.actions[INJECTION], line=self._owners[INJECTION])
        return finding._replace(kind=PARTIAL)

    def unchecked(self, kinds: Iterable[str], place: str = "the payload") -> list[Finding]:
        """Return the finding for content that the model has not read for these kinds, if any."""
        findings = [self.unread(kind, UNCHECKED, place) for kind in kinds]
        # For the model that is missing, a less specific `unchecked=` still holds.
        if findings:
            cause = findings[0].unread_by
            findings += [each._replace(unread_by=cause) for each in self.found(UNCHECKED, place)]
        return [_strictest(findings)] if findings else []

    def find_in_verdict(self, verdict: frozenset[str] | None, place: str) -> list[Finding]:
        """Return the findings for the model's topics. `verdict` is None if it read nothing."""
        if verdict is None:
            return self.unchecked(self.topics, place)
        found = [topic for topic in self.topics if topic in verdict]
        findings = [each for topic in found for each in self.found(topic, place)]
        if PARTIAL in verdict:
            rests = [self.unread(topic, PARTIAL, place, _TOPIC_LIMIT) for topic in self.topics]
            findings.append(_strictest(rests))
        return findings

    def find_without_model(self, passed: Check | None) -> list[Finding]:
        """Return the findings for a message that cannot wait for the model.

        `passed` is the check of the mailbox that the message comes from.
        """
        earlier = passed.actions if passed is not None else {}
        kinds = [kind for kind in self.actions if kind in self.topics or kind == INJECTION]
        if unread := [kind for kind in kinds if earlier.get(kind, 0) < self.actions[kind]]:
            return self.unchecked(unread)
        has_only_topics = self.topics and INJECTION not in self.actions
        findings = [] if has_only_topics else self.found(UNCHECKED)
        return [each for each in findings if passed is None or each.line not in passed.lines]

    def undecided_chars(self, text: str) -> int:
        """How many characters at the end of live output can still become part of a violation."""
        in_sentence = unfinished_chars(text) if self.blocks_topics else 0
        return max(in_sentence, self.blocking.undecided_chars(text))

    def find_in_text(
        self, text: bytes, place: str, read: Reader = read_here, *, is_sealed: bool = False
    ) -> list[Finding]:
        """Find the kinds that have an expression."""
        counts = read(self.detector.find, text) if self.detector else {}
        findings = [
            Finding(kind, number, self.actions[kind], self._owners[kind], place)
            for kind, number in counts.items()
        ]
        if len(text) > POLICY_SEARCH_BYTES_MAX:
            kinds = [*self._in_text, *self.topics]
            return findings + self._unsearched_rest(kinds, place, is_sealed=is_sealed)
        return findings

    def permits(self, text: str, read: Reader = read_here) -> bool:
        """Whether a text from another message may enter the mailbox without a review."""
        return all(
            each.action is Action.TAG
            for each in self.find_in_text(text.encode(errors="replace"), "the context", read)
        )

    def found(self, kind: str, place: str = "the payload") -> list[Finding]:
        """The finding of this kind, if the line has an action for it."""
        if kind not in self.actions:
            return []
        return [Finding(kind, 1, self.actions[kind], self._owners[kind], place)]


def _strictest(findings: Iterable[Finding]) -> Finding:
    return max(findings, key=lambda each: each.action)


def _with_one_rest(findings: list[Finding]) -> list[Finding]:
    """Keep only the strictest `partial`, since the searches of one content end at one limit."""
    rests = [each for each in findings if each.kind == PARTIAL]
    if len(rests) < 2:
        return findings
    return [*(each for each in findings if each.kind != PARTIAL), _strictest(rests)]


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
        limit = findings[0].limit
        remark += f"; only {limit} can be searched, and the line needs partial=tag to accept more"
    failure = error("POLICY_VIOLATION", reason=f"{describe(findings)} in {places}{remark}")
    failure.fields = {"findings": summary(findings), "line": findings[0].line.text}
    return failure


class Checks:
    """The content policy in one version of the access document; false without a `check` line."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Read the `check`, `pattern` and `example` lines, and ignore all others.

        Raises INVALID_REQUEST with the number of a wrong line.
        """
        self._patterns: dict[str, str] = {}
        self._checks: dict[tuple[bytes, ...], CheckLine] = {}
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
        # those without which no message arrives
        self.blocking_guards = tuple(
            dict.fromkeys(
                line.guard
                for line in self._checks.values()
                if line.guard is not None and line.guard.when_down is not Action.TAG
            )
        )
        self.names: ClusterNames | None = None  # the broker sets it before the first message
        self._lines_by_address: dict[bytes, Check | None] = {}
        self._combined: dict[tuple[CheckLine, ...], Check] = {}

    def __bool__(self) -> bool:
        return bool(self._checks)

    @property
    def only_line(self) -> Check | None:
        """The `check` line, if there is exactly one."""
        return self._combine(self._by_exactness) if len(self._checks) == 1 else None

    @property
    def has_topics(self) -> bool:
        """Whether a line needs the examples."""
        topics = self.examples.topics
        return any(kind in topics for line in self._checks.values() for kind in line.actions)

    @property
    def blocks_without_model(self) -> bool:
        """Whether a line refuses or holds the messages that the model has not read."""
        return any(
            line.blocks(UNCHECKED if UNCHECKED in line.actions else kind)
            for line in self._checks.values()
            for kind in line.actions
            if kind == INJECTION or kind in self.examples.topics
        )

    @property
    def has_exemptions(self) -> bool:
        """Whether a line turns off a kind or the guard."""
        return any(line.allowed for line in self._checks.values())

    def lines_for(self, addresses: Iterable[bytes], grantees: set[str]) -> Iterator[Check]:
        """The lines that apply to a message that a user sends to these mailboxes.

        `grantees`: see `Principal`.
        """
        for check in dict.fromkeys([self.line_for(address) for address in addresses if address]):
            if check is not None and (rest := check.for_user(grantees)) is not None:
                yield rest

    def lines_for_agent(self, name: bytes, *, is_any: bool = False) -> list[Check]:
        """The check for a card: of the lines for `$agents.NAME`, and then of those for the name.

        `is_any`: also those of all other agents.
        """
        own = [line for line in self._by_exactness if line.where[0] == b"$agents"]
        specific = [line for line in self._matching(b"$agents." + name) if line in own]
        general = [line for line in own if len(line.where) == 1]
        checks = [self._combine([*specific, *general, *self._matching(name)])]
        if is_any:
            checks += [self._combine([line]) for line in own]
        return [each for each in dict.fromkeys(checks) if each is not None]

    def line_for(self, address: bytes) -> Check | None:
        """Return what the lines for a mailbox demand, or None if none matches.

        Mailboxes with the same lines get the same object.
        """
        if address not in self._lines_by_address:
            if len(self._lines_by_address) >= _ADDRESSES_CACHED:
                self._lines_by_address.clear()
            self._lines_by_address[address] = self._combine(self._lines_of(address))
        return self._lines_by_address[address]

    def _lines_of(self, address: bytes) -> list[CheckLine]:
        if self.names is None or not self.names.peer_of(address):
            return self._matching(address)
        # first the lines for its cluster, and then as if it were in this one
        remote = self._matching(self.names.in_grants(address))
        local = self._matching(address.rpartition(b"@")[0])
        return [*(line for line in remote if line.where[0] == b"$peers"), *local]

    def _matching(self, address: bytes) -> list[CheckLine]:
        tokens = address.split(b".")
        return [line for line in self._by_exactness if matches_tokens(line.where, tokens)]

    def _combine(self, matching: Iterable[CheckLine]) -> Check | None:
        lines = deciding_lines(matching)
        if lines and lines not in self._combined:
            if len(self._combined) >= _ADDRESSES_CACHED:
                self._combined.clear()
            self._combined[lines] = Check(lines, self._patterns, self.examples)
        return self._combined.get(lines)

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
        names_guard = GUARD in values and not is_kind
        guard = _take_guard(values) if names_guard else None
        by_kind = {kind: self._action(kind, word) for kind, word in values.items()}
        actions = {kind: action for kind, action in by_kind.items() if action is not None}
        kinds = (*by_kind, GUARD) if names_guard else tuple(by_kind)
        in_force = {*actions, GUARD} if guard is not None else set(actions)
        self._checks[tokens] = CheckLine(
            text=text,
            where=tokens,
            kinds=kinds,
            actions=actions,
            allowed=frozenset(kinds) - in_force,
            into=_quarantine(into, actions, guard),
            unless=unless,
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

    def _action(self, kind: str, word: str) -> Action | None:
        """Return the action that a word names, or None for `allow`. Raises ValueError."""
        known = (*KINDS, *self._patterns, *self.examples.topics)
        if kind not in known:
            hint = "".join(
                f" (did you mean {each}?)" for each in get_close_matches(kind, known, 1, 0.5)
            )
            raise ValueError(
                f"unknown kind {kind}{hint}: the kinds are {', '.join(KINDS)}, "
                "and the names of patterns and of topics with examples"
            )
        if word.lower() == _ALLOW:
            if kind in (PARTIAL, UNCHECKED):
                raise ValueError(f"{kind}=allow: write {kind}=tag to accept unread content")
            return None
        action = Action.__members__.get(word.upper())
        if action is None:
            raise ValueError(
                f"{kind}={word}: the actions are reject, quarantine and tag; allow turns a kind off"
            )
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


def _take_guard(values: dict[str, str]) -> Guard | None:
    """Remove the words about the guard from those of a line. Raises ValueError."""
    if values[GUARD] == _NO_GUARD:
        del values[GUARD]
        return None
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
