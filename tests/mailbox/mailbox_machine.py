"""A Hypothesis state machine that compares a mailbox of a broker with oracle.py."""

import base64
import shutil
import tempfile
from pathlib import Path
from typing import Any

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from mq9.protocol.priority import NORMAL
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.oracle import LEASE_MS, TIERS, Fetch, Message, Oracle, OracleGroup

GROUPS = st.sampled_from(("g", "h"))
OWNERS = st.integers(0, 2)
TAGS = st.lists(st.sampled_from(("a", "b")), unique=True, max_size=2).map(tuple)
IDS = st.integers(0, 12)
PAYLOADS = st.sampled_from((b"one", b"two", b"\xff\x00"))
SENT_IDS = st.sampled_from(("", "", "m1", "m2", "m3", "n1"))
MODES = st.sampled_from(("cumulative", "single"))
WINDOW_S = 120


class MailboxMachine(RuleBasedStateMachine):
    """One mailbox, three connections."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="mq9-model-"))
        self.broker: InProcessBroker = self.make_broker()
        self.oracle = Oracle()
        self.clients: list[InProcessClient] = []

    def make_broker(self) -> Any:
        """An InProcessBroker, or an object with the same methods."""
        return InProcessBroker(self.directory, sync=False, dedup_window_s=WINDOW_S)

    @initialize()
    def create(self) -> None:
        self.clients = [self.broker.client() for _ in range(3)]
        for name in ("box", "other"):
            assert self.command(0, "MAILBOX.CREATE", {"name": name})["is_new"]

    def teardown(self) -> None:
        self.broker.close()
        shutil.rmtree(self.directory)

    @property
    def now_ms(self) -> int:
        return self.broker.clock.wall_ms()

    def command(
        self, owner: int, command: str, body: bytes | dict[str, Any] = b"", header: bytes = b""
    ) -> dict[str, Any]:
        reply = self.clients[owner].command(command, body, header)
        assert reply, f"no reply to {command} {body!r}"
        return reply

    # --- Rules ------------------------------------------------------------------------------------------------

    @rule(
        tier=st.integers(0, 3),
        payload=PAYLOADS,
        key=st.sampled_from(("", "", "k", "l")),
        tags=TAGS,
        ttl_s=st.sampled_from((0, 0, 5, 40)),
        delay_s=st.sampled_from((0, 0, 0, 3, 20)),
        sent_id=st.sampled_from(("", "", "m1", "m2")),
    )
    def send(
        self,
        *,
        tier: int,
        payload: bytes,
        key: str,
        tags: tuple[str, ...],
        ttl_s: int,
        delay_s: int,
        sent_id: str,
    ) -> None:
        # A message with a key is unchanged only if all its headers are the same, also the TTL and the delay.
        ttl_s = 0 if key else ttl_s
        delay_s = 0 if key else delay_s
        lines: dict[str, Any] = {
            "priority": TIERS[tier],
            "key": key,
            "tags": ",".join(tags),
            "ttl": ttl_s,
        }
        lines |= {"delay": delay_s, "msg_id": sent_id}
        reply = self.clients[0].send(
            "box", payload, **{name: value for name, value in lines.items() if value}
        )
        message = Message(0, tier, payload, key, tags, 0, 0)
        expected = self.oracle.send(
            self.now_ms,
            message,
            delay_ms=delay_s * 1000,
            ttl_ms=ttl_s * 1000,
            sent_id=sent_id,
            window_ms=WINDOW_S * 1000,
        )
        assert (reply["msg_id"], reply.get("duplicate", False)) == expected

    @rule(
        messages=st.lists(
            st.tuples(PAYLOADS, st.sampled_from((2, 2, 2, 0)), SENT_IDS), min_size=2, max_size=6
        ),
        mixed=st.booleans(),
    )
    def send_run(self, messages: list[tuple[bytes, int, str]], *, mixed: bool) -> None:
        """Several messages in one write: the broker stores plain ones together. `mixed`: also messages for another mailbox."""
        run = []
        for payload, tier, sent_id in messages:
            lines = {"priority": TIERS[tier]} if tier != NORMAL else {}
            run.append((header_block(**lines, **({"msg_id": sent_id} if sent_id else {})), payload))
        if mixed:
            all_messages = [(address, *each) for each in run for address in ("box", "other")]
            replies = self.clients[1].send_mixed(all_messages)[::2]
        else:
            replies = self.clients[1].send_run("box", run)
        expected = [
            self.oracle.send(
                self.now_ms,
                Message(0, tier, payload, "", (), 0, 0),
                delay_ms=0,
                ttl_ms=0,
                sent_id=sent_id,
                window_ms=WINDOW_S * 1000,
            )
            for payload, tier, sent_id in messages
        ]
        assert [(reply["msg_id"], reply.get("duplicate", False)) for reply in replies] == expected

    @rule(
        group=GROUPS,
        fetch=st.builds(
            Fetch,
            owner=OWNERS,
            count=st.integers(1, 6),
            tags=st.one_of(st.just(()), TAGS),
            hold=st.booleans(),
        ),
        deliver=st.sampled_from(("earliest", "latest", "from_id")),
        from_id=IDS,
        force=st.booleans(),
    )
    def fetch(self, group: str, fetch: Fetch, deliver: str, from_id: int, *, force: bool) -> None:
        body = {
            "group_name": group,
            "deliver": deliver,
            "from_id": from_id,
            "force_deliver": force,
            "tags": list(fetch.tags),
            "encoding": "base64",
            "config": {
                "num_msgs": fetch.count,
                "max_wait_ms": 0,
                "ack_wait_ms": LEASE_MS,
                "hold": fetch.hold,
            },
        }
        known = group in self.oracle.groups
        if force or not known:
            after = self.oracle.start(self.now_ms, deliver, from_id, is_first=not known)
            self.oracle.groups[group] = OracleGroup(after)
        messages = self.command(fetch.owner, "MSG.FETCH.box", body)["messages"]
        expected = self.oracle.fetch(self.now_ms, group, self.limited(fetch, len(messages)))
        assert [message["msg_id"] for message in messages] == expected
        for message in messages:
            expected_message = self.oracle.messages[message["msg_id"]]
            held = self.oracle.groups[group].held[message["msg_id"]]
            assert base64.b64decode(message["payload"]) == expected_message.payload
            assert message["priority"] == TIERS[expected_message.tier]
            assert tuple(message.get("tags", ())) == expected_message.tags
            assert message["deliveries"] == held.count

    def limited(self, fetch: Fetch, count: int) -> Fetch:
        """How many messages the broker had to return, if it returned `count`."""
        return fetch

    @rule(count=st.integers(1, 6), from_id=IDS)
    def peek(self, count: int, from_id: int) -> None:
        body = {
            "deliver": "from_id",
            "from_id": from_id,
            "config": {"num_msgs": count, "max_wait_ms": 0},
        }
        messages = self.command(1, "MSG.FETCH.box", body)["messages"]
        expected = self.oracle.peek(self.now_ms, max(from_id - 1, 0), count)
        assert [message["msg_id"] for message in messages] == expected

    @rule(owner=OWNERS, group=GROUPS, msg_ids=st.lists(IDS, min_size=1, max_size=3), mode=MODES)
    def ack(self, owner: int, group: str, msg_ids: list[int], mode: str) -> None:
        body = {"group_name": group, "msg_ids": msg_ids, "mode": mode}
        self.check_ack(self.command(owner, "MSG.ACK.box", body), group, msg_ids)
        self.oracle.ack(group, msg_ids, mode)

    def check_ack(self, reply: dict[str, Any], group: str, msg_ids: list[int]) -> None:
        """The reply to an ACK, before the oracle processes it."""
        assert reply == {"error": ""}

    @rule(owner=OWNERS, group=GROUPS, acks=st.lists(st.tuples(IDS, MODES), min_size=2, max_size=6))
    def ack_run(self, owner: int, group: str, acks: list[tuple[int, str]]) -> None:
        """Several requests in one write."""
        bodies = [
            msgspec.json.encode({"group_name": group, "msg_id": msg_id, "mode": mode})
            for msg_id, mode in acks
        ]
        replies = self.clients[owner].send_run("box", [(b"", body) for body in bodies], "ACK")
        for reply, (msg_id, mode) in zip(replies, acks, strict=True):
            self.check_ack(reply, group, [msg_id])
            self.oracle.ack(group, [msg_id], mode)

    @rule(
        group=GROUPS,
        msg_ids=st.lists(IDS, min_size=1, max_size=3),
        mode=MODES,
        delay_s=st.sampled_from((0, 4)),
    )
    def nack(self, group: str, msg_ids: list[int], mode: str, delay_s: int) -> None:
        body = {
            "group_name": group,
            "msg_ids": msg_ids,
            "mode": mode,
            "nack": True,
            "delay": delay_s,
        }
        assert self.command(0, "MSG.ACK.box", body) == {"error": ""}
        self.oracle.nack(self.now_ms, group, msg_ids, mode, delay_s * 1000)

    @rule(msg_id=IDS)
    def delete(self, msg_id: int) -> None:
        exists = any(message.msg_id == msg_id for message in self.oracle.live(self.now_ms))
        reply = self.command(2, f"MSG.DELETE.box.{msg_id}")
        assert reply["deleted"] is exists
        assert reply["error"] == ("" if exists else "message not found")
        if exists:
            self.oracle.remove(msg_id)

    @rule(tags=TAGS, limit=st.integers(1, 20), from_id=st.integers(0, 9))
    def query(self, tags: tuple[str, ...], limit: int, from_id: int) -> None:
        messages = self.command(
            1, "MSG.QUERY.box", {"tags": list(tags), "limit": limit, "from_id": from_id}
        )["messages"]
        assert [message["msg_id"] for message in messages] == self.oracle.query(
            self.now_ms, tags, limit, from_id
        )

    @rule(seconds=st.sampled_from((0.5, 2.0, 5.0, 11.0, 130.0)))
    def pass_time(self, seconds: float) -> None:
        # Stop at the time of each delayed message, so that broker and oracle store it at the same time.
        end_ms = self.now_ms + seconds * 1000
        for due_ms in sorted({entry[0] for entry in self.oracle.delayed if entry[0] <= end_ms}):
            self.broker.advance(max(0, due_ms - self.now_ms) / 1000)
            self.oracle.pass_time(self.now_ms)
        self.broker.advance((end_ms - self.now_ms) / 1000)
        self.oracle.pass_time(self.now_ms)

    @rule(owner=OWNERS)
    def disconnect(self, owner: int) -> None:
        self.oracle.end_leases(owner)
        self.clients[owner].close()
        self.clients[owner] = self.broker.client()

    @rule()
    def restart(self) -> None:
        self.broker.restart()
        self.clients = [self.broker.client() for _ in range(3)]
        self.oracle.restart()

    @invariant()
    def counts_agree(self) -> None:
        if not self.clients:
            return
        info = self.command(0, "MAILBOX.INFO.box")
        # Expired messages count until the reclaimer has deleted them.
        assert len(self.oracle.live(self.now_ms)) <= info["messages"] <= len(self.oracle.messages)
        assert info["delayed"] == len(self.oracle.delayed)
        assert info["last_msg_id"] == self.oracle.last_id
