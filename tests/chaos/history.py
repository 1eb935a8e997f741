"""The requests of a test and their replies, the guarantees that follow from them, and the check of a server's
content.

The same history can be checked at its end (after a kill) or at any moment of it (after a power cut that a
trace replays): `guarantees` takes the replies that clients had received by then.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from tests.chaos.result import Result

Group = tuple[str, str]  # mailbox, group


class Send(NamedTuple):
    """A SEND with the mq9-msg-id `name`; its body is `body_of(name)`."""

    mailbox: str
    name: str


class Ack(NamedTuple):
    """An acknowledgement of these messages by a group."""

    mailbox: str
    group: str
    msg_ids: tuple[int, ...]


class FirstFetch(NamedTuple):
    """The first FETCH of a group: its reply fixes the first message of the group."""

    mailbox: str
    group: str


class KeyedSend(NamedTuple):
    """The `number`-th SEND with an mq9-key. The client sends them one after the other."""

    mailbox: str
    key: str
    number: int


class Delete(NamedTuple):
    """A DELETE of the message `name`."""

    mailbox: str
    name: str


class Register(NamedTuple):
    """AGENT.REGISTER or AGENT.UNREGISTER."""

    agent: str
    is_unregister: bool


Request = Send | Ack | FirstFetch | KeyedSend | Delete | Register


def body_of(name: str) -> bytes:
    """The body of the message `name`: the check can recognise a wrong body without storing the right one.

    It is up to 500 bytes long, or as many KiB as the number after a `!` in the name.
    """
    check = zlib.crc32(name.encode())
    kibibytes = name.partition("!")[2]
    words = int(kibibytes) * 128 if kibibytes else 1 + check % 60
    return b"%b " % name.encode() + b"%08x" % check * words


class History:
    """Requests by reply subject, in order, and the replies that clients have received."""

    def __init__(self) -> None:
        self.requests: dict[bytes, Request] = {}
        self.replies: dict[bytes, Any] = {}
        self.rejections: dict[str, int] = defaultdict(int)  # by error code
        self.acknowledged = 0  # SENDs
        self.acks = 0  # ACKs with a reply; this number is also the clock of `acked_at`
        # by group: message id -> value of `acks`
        self.acked_at: dict[Group, dict[int, int]] = defaultdict(dict)

    def on_request(self, reply_subject: bytes, request: Request) -> None:
        self.requests[reply_subject] = request

    def on_reply(self, reply_subject: bytes, payload: bytes) -> Any:
        """Record a reply. Returns it decoded, or None when the server rejected the request."""
        reply = msgspec.json.decode(payload)
        if reply["error"]:
            self.rejections[reply["code"]] += 1
            return None
        self.replies[reply_subject] = reply
        self.acknowledged += isinstance(self.requests[reply_subject], Send)
        return reply

    def guarantees(self, replies: Mapping[bytes, Any] | None = None) -> Guarantees:
        """The guarantees of all replies so far, or of the replies by another moment."""
        return Guarantees(self.requests, self.replies if replies is None else replies)


class Guarantees:
    """What the server has guaranteed by its replies. A request without a reply may have had an effect."""

    def __init__(self, requests: Mapping[bytes, Request], replies: Mapping[bytes, Any]) -> None:
        # mailbox -> name -> ids in the replies
        self.sends: dict[str, dict[str, set[int]]] = defaultdict(dict)
        self.acked: dict[Group, set[int]] = defaultdict(set)
        self.maybe_acked: dict[Group, set[int]] = defaultdict(set)
        self.first_ids: dict[Group, int] = {}
        # no reply to the first FETCH: the group may begin anywhere
        self.maybe_created: set[Group] = set()
        # (mailbox, key) -> (last acknowledged, last sent) number
        self.keys: dict[Group, tuple[int, int]] = {}
        self.deleted: set[Group] = set()  # (mailbox, name)
        self.maybe_deleted: set[Group] = set()
        self.agents: dict[str, bool | None] = {}  # agent -> is registered; None: unknown
        for reply_subject, request in requests.items():
            self._add(request, replies.get(reply_subject))

    def _add(self, request: Request, reply: Any) -> None:
        match request:
            case Send():
                ids = self.sends[request.mailbox].setdefault(request.name, set())
                if reply is not None:
                    ids.add(reply["msg_id"])
            case Ack():
                acked = self.maybe_acked if reply is None else self.acked
                acked[request.mailbox, request.group].update(request.msg_ids)
            case FirstFetch():
                if reply is None:
                    self.maybe_created.add(request)
                else:
                    self.first_ids[request] = reply["messages"][0]["msg_id"]
            case KeyedSend():
                acknowledged, _ = self.keys.get(request[:2], (0, 0))
                self.keys[request[:2]] = (
                    acknowledged if reply is None else request.number,
                    request.number,
                )
            case Delete():
                (self.maybe_deleted if reply is None else self.deleted).add(request)
            case Register():
                self.agents[request.agent] = None if reply is None else not request.is_unregister


@dataclass(slots=True)
class Content:
    """The content of a server: messages by mailbox, the messages that groups still get, and agents."""

    messages: dict[str, list[tuple[int, str]]] = field(default_factory=dict)
    offered: dict[str, list[int]] = field(default_factory=dict)  # "mailbox group" -> ids
    agents: list[str] | None = None  # None: not read
    # "mailbox name" -> id in the reply to the second SEND
    resent: dict[str, int] = field(default_factory=dict)
    # "mailbox group" -> error code that ended the reading
    rejected: dict[str, str] = field(default_factory=dict)


def compare(guarantees: Guarantees, content: Content) -> Result:
    """Count the guarantees that the content of a server violates."""
    result = Result()
    for place, code in content.rejected.items():
        # A mailbox without a reply to its CREATE may be missing. If it had messages, they count as lost.
        if code != "MAILBOX_NOT_FOUND":
            result.add_error("missed", f"{place} cannot be read: {code}")
    for mailbox, rows in content.messages.items():
        _compare_mailbox(result, guarantees, mailbox, rows)
    for place, offered in content.offered.items():
        _compare_group(result, guarantees, content, place, offered)
    for place, msg_id in content.resent.items():
        mailbox, _, name = place.partition(" ")
        ids = guarantees.sends[mailbox][name]
        if msg_id not in ids:
            result.add_error(
                "duplicated", f"{place} had the id {ids}, and {msg_id} when it was sent again"
            )
    if content.agents is not None:
        _compare_agents(result, guarantees, set(content.agents))
    return result


def groups_that_miss_messages(guarantees: Guarantees, content: Content) -> list[Group]:
    """The groups that have neither acknowledged a message nor got it now."""
    found = []
    for place, offered in content.offered.items():
        result = Result()
        _compare_group(result, guarantees, content, place, offered)
        if result.missed:
            mailbox, _, name = place.partition(" ")
            found.append((mailbox, name))
    return found


def _compare_mailbox(
    result: Result, guarantees: Guarantees, mailbox: str, rows: Iterable[tuple[int, str]]
) -> None:
    sends = guarantees.sends[mailbox]
    ids: dict[str, int] = {}
    numbers: dict[str, int] = {}  # by mq9-key
    for msg_id, body in rows:
        name = body.partition(" ")[0]
        if body.encode() != body_of(name):
            result.add_error(
                "unexpected", f"{mailbox} {msg_id}: no client sent this body: {body[:60]!r}"
            )
        elif (mailbox, name.partition("#")[0]) in guarantees.keys:
            key, _, number = name.partition("#")
            if key in numbers:
                result.add_error(
                    "duplicated", f"{mailbox}: key {key} has {numbers[key]} and {number}"
                )
            numbers[key] = int(number)
        elif name not in sends:
            result.add_error("unexpected", f"{mailbox} {msg_id}: {name} was not sent here")
        elif name in ids:
            result.add_error("duplicated", f"{mailbox}: {name} is {ids[name]} and {msg_id}")
        ids[name] = msg_id
    result.found += len(ids)
    _compare_sends(result, guarantees, mailbox, ids)
    for (key_mailbox, key), (acknowledged, last) in guarantees.keys.items():
        if key_mailbox == mailbox and not acknowledged <= numbers.get(key, 0) <= last:
            result.add_error(
                "lost",
                f"{mailbox}: key {key} is at {numbers.get(key, 0)}, {acknowledged} was acknowledged",
            )


def _compare_sends(
    result: Result, guarantees: Guarantees, mailbox: str, found_ids: Mapping[str, int]
) -> None:
    for name, ids in guarantees.sends[mailbox].items():
        result.attempted += 1
        result.acknowledged += bool(ids)
        result.unknown += not ids
        place = (mailbox, name)
        if place in guarantees.deleted and name in found_ids:
            result.add_error("unexpected", f"{mailbox}: {name} was deleted and still exists")
        elif (
            ids
            and name not in found_ids
            and place not in guarantees.deleted | guarantees.maybe_deleted
        ):
            result.add_error("lost", f"{mailbox}: {name}, acknowledged as {ids}")
        elif ids - {-1, found_ids.get(name)} and name in found_ids:
            result.add_error(
                "duplicated",
                f"{mailbox}: {name} was acknowledged as {ids} and is {found_ids[name]}",
            )


def _compare_group(
    result: Result, guarantees: Guarantees, content: Content, place: str, offered: Iterable[int]
) -> None:
    mailbox, _, name = place.partition(" ")
    group = (mailbox, name)
    acked = guarantees.acked[group]
    for msg_id in sorted(set(offered) & acked):
        result.add_error("redelivered", f"{place}: {msg_id} was acknowledged")
    known = acked | guarantees.maybe_acked[group] | set(offered)
    first_id = guarantees.first_ids.get(group, 0)
    if not first_id and group in guarantees.maybe_created:
        # the first FETCH was committed, but the fault came before its reply
        first_id = min(known, default=0)
    for msg_id in offered:
        if msg_id < first_id:
            result.add_error(
                "redelivered", f"{place}: it began at {first_id} and now gets {msg_id}"
            )
    for msg_id, _ in content.messages.get(mailbox, ()):
        if msg_id >= first_id and msg_id not in known:
            result.add_error("missed", f"{place}: {msg_id}")


def _compare_agents(result: Result, guarantees: Guarantees, agents: set[str]) -> None:
    for agent, is_registered in guarantees.agents.items():
        if is_registered is not None and is_registered != (agent in agents):
            result.add_error("lost" if is_registered else "unexpected", f"agent {agent}")
    for agent in agents - guarantees.agents.keys():
        result.add_error("unexpected", f"agent {agent} was never registered")
