"""A simple model of a mailbox: lists and loops, without cursors, store or batches."""

from dataclasses import dataclass, field

TIERS = ("critical", "urgent", "normal", "low")
LEASE_MS = 10_000


@dataclass
class Message:
    msg_id: int
    tier: int
    payload: bytes
    key: str
    tags: tuple[str, ...]
    expires_ms: int
    create_ms: int


@dataclass
class Held:
    """One message that was delivered to a group and is not acknowledged."""

    batch: list[int]  # the latest reply that contained it, in delivery order
    owner: int  # the connection
    until_ms: float  # the end of the lease; 0: not leased
    not_before_ms: float = 0
    count: int = 0


@dataclass(frozen=True)
class Fetch:
    """A FETCH of a group."""

    owner: int
    count: int
    tags: tuple[str, ...]
    hold: bool


@dataclass
class OracleGroup:
    after: int
    acked: set[int] = field(default_factory=set)
    held: dict[int, Held] = field(default_factory=dict)


class Oracle:
    """One mailbox. Every method gets the current time."""

    def __init__(self) -> None:
        self.messages: dict[int, Message] = {}
        self.last_id = 0
        self.groups: dict[str, OracleGroup] = {}
        # idempotency id -> msg_id, end of the window
        self.sent_ids: dict[str, tuple[int, int]] = {}
        self.delayed: list[tuple[int, int, Message, int]] = []  # due, order, message, ttl in ms
        self.order = 0

    # --- Sending ----------------------------------------------------------------------------------------------

    def send(
        self,
        now_ms: int,
        message: Message,
        *,
        delay_ms: int,
        ttl_ms: int,
        sent_id: str,
        window_ms: int,
    ) -> tuple[int, bool]:
        """The msg_id of the reply, and whether the message is a duplicate."""
        if sent_id:
            known = self.sent_ids.get(sent_id)
            if known is not None and known[1] > now_ms:
                return known[0], True
        if delay_ms:
            self.order += 1
            self.delayed.append((now_ms + delay_ms, self.order, message, ttl_ms))
            msg_id, is_duplicate = -1, False
        else:
            msg_id, is_duplicate = self.store(now_ms, message, ttl_ms)
        if sent_id and not is_duplicate:
            self.sent_ids[sent_id] = (msg_id, now_ms + window_ms)
        return msg_id, is_duplicate

    def store(self, now_ms: int, message: Message, ttl_ms: int) -> tuple[int, bool]:
        if message.key:
            for old in self.live(now_ms):
                if old.key == message.key:
                    if (old.payload, old.tier, old.tags) == (
                        message.payload,
                        message.tier,
                        message.tags,
                    ):
                        return old.msg_id, True
                    self.remove(old.msg_id)
        self.last_id += 1
        message.msg_id = self.last_id
        message.create_ms = now_ms
        message.expires_ms = now_ms + ttl_ms if ttl_ms else 0
        self.messages[message.msg_id] = message
        return message.msg_id, False

    def pass_time(self, now_ms: int) -> None:
        """Make the delayed messages visible that are due."""
        for entry in sorted(
            (each for each in self.delayed if each[0] <= now_ms), key=lambda each: each[:2]
        ):
            self.delayed.remove(entry)
            self.store(now_ms, entry[2], entry[3])

    # --- Reading ----------------------------------------------------------------------------------------------

    def live(self, now_ms: int) -> list[Message]:
        return [
            message
            for message in self.messages.values()
            if not message.expires_ms or message.expires_ms > now_ms
        ]

    def query(self, now_ms: int, tags: tuple[str, ...], limit: int, from_id: int) -> list[int]:
        found = [
            message.msg_id
            for message in self.live(now_ms)
            if set(tags) <= set(message.tags) and message.msg_id >= from_id
        ]
        return sorted(found)[:limit]

    def peek(self, now_ms: int, after: int, count: int) -> list[int]:
        """A FETCH without a group."""
        messages = [message for message in self.live(now_ms) if message.msg_id > after]
        return [message.msg_id for message in sorted(messages, key=_delivery_order)][:count]

    def start(self, now_ms: int, deliver: str, from_id: int, *, is_first: bool) -> int:
        """The id after which a new group starts."""
        if deliver == "earliest":
            return 0
        if deliver == "from_id":
            return min(max(from_id - 1, 0), self.last_id)
        newest = max((message.msg_id for message in self.live(now_ms)), default=0)
        return newest - 1 if is_first and newest else self.last_id

    def fetch(self, now_ms: float, name: str, fetch: Fetch) -> list[int]:
        group = self.groups[name]
        if not fetch.hold:
            self.end_leases(fetch.owner, [group])
        ready = []
        for message in self.live(int(now_ms)):
            held = group.held.get(message.msg_id)
            is_held = held is not None and max(held.until_ms, held.not_before_ms) > now_ms
            is_done = message.msg_id <= group.after or message.msg_id in group.acked
            if not (is_held or is_done) and set(fetch.tags) <= set(message.tags):
                ready.append(message)
        batch = [message.msg_id for message in sorted(ready, key=_delivery_order)[: fetch.count]]
        for msg_id in batch:
            count_before = group.held[msg_id].count if msg_id in group.held else 0
            group.held[msg_id] = Held(batch, fetch.owner, now_ms + LEASE_MS, count=count_before + 1)
        return batch

    # --- Acknowledging ----------------------------------------------------------------------------------------

    def ack(self, name: str, msg_ids: list[int], mode: str) -> None:
        for msg_id in self.covered(name, msg_ids, mode):
            self.groups[name].acked.add(msg_id)
            del self.groups[name].held[msg_id]

    def nack(self, now_ms: float, name: str, msg_ids: list[int], mode: str, delay_ms: int) -> None:
        for msg_id in self.covered(name, msg_ids, mode):
            held = self.groups[name].held[msg_id]
            held.until_ms = 0
            held.not_before_ms = now_ms + delay_ms if delay_ms else 0

    def covered(self, name: str, msg_ids: list[int], mode: str) -> list[int]:
        """The messages that an ACK or a nack of `msg_ids` covers."""
        group = self.groups.get(name)
        if group is None:
            return []
        covered: list[int] = []
        for msg_id in msg_ids:
            held = group.held.get(msg_id)
            if held is None:
                continue
            if mode == "single":
                covered.append(msg_id)
                continue
            before = held.batch[: held.batch.index(msg_id) + 1]
            covered += [
                each
                for each in before
                if each in group.held and group.held[each].batch is held.batch
            ]
        return list(dict.fromkeys(covered))

    # --- Endings ----------------------------------------------------------------------------------------------

    def remove(self, msg_id: int) -> None:
        del self.messages[msg_id]
        for group in self.groups.values():
            group.held.pop(msg_id, None)

    def end_leases(self, owner: int, groups: list[OracleGroup] | None = None) -> None:
        for group in groups or list(self.groups.values()):
            for held in group.held.values():
                if held.owner == owner:
                    held.until_ms = 0

    def restart(self) -> None:
        for group in self.groups.values():
            group.held.clear()


def _delivery_order(message: Message) -> tuple[int, int]:
    return message.tier, message.msg_id
