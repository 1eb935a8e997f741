"""Runs of publications, gets, deliveries and ACKs have the same results as single requests."""

import json
import random
import re
from collections import Counter
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.protocols.jetstream.api.entrance import StreamEntrance
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.storage.interface import Table
from mq9.nats.frames import Publish
from tests.broker.socketless import SocketlessConnection
from tests.fuzz.seeds import seeds
from tests.protocols.jetstream.clients import Message
from tests.protocols.jetstream.stream_model import SUBJECTS as MODEL_SUBJECTS
from tests.protocols.jetstream.stream_model import Run
from tests.support.raw import header_block, publication

FRAME: Final = re.compile(rb"(?m)^(?=H?MSG |-ERR )")
ACK_SUBJECT: Final = re.compile(rb"\$JS\.ACK\.\S+")
GRANTS: Final = """
anyone may manage, receive $js.S
anyone may manage $js.T
anyone may publish s.a.*
anyone may publish s.b.*
anyone may publish t.*
anyone may subscribe >
"""
SUBJECTS: Final = [f"s.{first}.{second}" for first in "ab" for second in "wxyz"]
RARE: Final = ["s.c.x", "s.a.*", "s..x", "s.a." + "x" * 500, "t.x", "other", "s.b.seen"]
STREAMS: Final[list[dict[str, Any]]] = [
    {},
    {"max_msgs_per_subject": 1, "discard": "new"},
    {"max_msgs_per_subject": 3, "storage": "memory"},
    {"max_msgs": 30, "max_msg_size": 70},
    {"max_bytes": 1500, "max_msgs_per_subject": 4},
    {"max_msgs": 60, "discard": "new", "retention": "workqueue"},
    {
        "max_msgs_per_subject": 9,
        "discard": "new",
        "discard_new_per_subject": True,
        "retention": "interest",
    },
]


class Side:
    """A broker with one client. No run takes the requests of a verbose client that sends them one by one, and no run
    delivers to a subscription with a limit."""

    def __init__(self, *, is_slow: bool, **settings: Any) -> None:
        self.is_slow = is_slow
        self.rig = SocketlessConnection(
            commit="inline", embedding="none", max_pending=1 << 24, **settings
        )
        options = json.dumps(
            {"verbose": is_slow, "pedantic": False, "headers": True, "no_responders": True}
        ).encode()
        self.rig.feed(
            b"CONNECT %b\r\nSUB _INBOX.x.* 1\r\nSUB s.b.seen 2\r\n" % options
            + b"UNSUB 1 999999\r\n" * is_slow
        )

    def exchange(self, frames: list[bytes]) -> list[bytes]:
        """What the client receives. The frames for one reply subject keep their order."""
        for data in frames if self.is_slow else [b"".join(frames)]:
            self.rig.feed(data)
        self.rig.loop.advance(0.1)
        received = bytes(self.rig.wire.flushed).replace(b"+OK\r\n", b"")
        self.rig.wire.flushed.clear()
        return sorted(
            FRAME.split(received),
            key=lambda frame: [] if b"$JS.ACK" in frame else [*frame.split()[1:2], frame],
        )

    def state(self) -> list[Any]:
        stream = self.rig.broker.partition.parts[Streams].find("S")
        writer, store = stream.writer, stream.mailbox.backend.store
        assert not any((writer.added, writer.removed, writer.changing, self.rig.errors.lines))
        tables = [
            store.scan(table, b"", b"\xff" * 20, 99_999)
            for table in (Table.MESSAGE, Table.SUBJECT, Table.STATE)
        ]
        counters = self.rig.broker.counters
        return [
            tables,
            stream.info(),
            stream.consumers.infos(),
            counters.commands,
            counters.sends,
            counters.duplicates,
        ]

    def events(self) -> Counter[Any]:
        """The audit log, without its order."""
        self.rig.loop.advance(2)
        log = self.rig.broker.partition.audit
        if log is None:
            return Counter()
        log.commit_waiting()
        self.rig.loop.run()
        events = [json.loads(each.value) for each in log.logs[0].read(0, 999_999)]
        return Counter(str(event | {"offset": 0, "time": 0}) for event in events)


class Script:
    """Random requests."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.numbers = count()
        self.delivered: list[str] = []
        self.lasts: dict[str, int] = {}

    def request(
        self, subject: str, body: object = b"", headers: dict[str, str] | None = None
    ) -> bytes:
        has_reply = self.random.random() < 0.95 or "NEXT" in subject
        reply = b"_INBOX.x.%d" % next(self.numbers) if has_reply else b""
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        return publication(
            subject.encode(), payload, reply, header_block(headers) if headers else b""
        )

    def subject(self) -> str:
        return self.random.choice(RARE if self.random.random() < 0.05 else SUBJECTS)

    def puts(self) -> list[bytes]:
        choose, frames = self.random, []
        same, share = choose.choice([None, None, self.subject()]), choose.choice([0, 0, 0.3, 1])
        for _ in range(choose.randint(1, 20)):
            subject = same or self.subject()
            options = [
                ("Nats-Msg-Id", f"id{choose.randrange(300)}", 1),
                ("Nats-Expected-Last-Subject-Sequence", str(self.lasts.get(subject, 0)), 0.3),
                ("Nats-Expected-Stream", choose.choice("SSST"), 0.2),
                ("Nats-Rollup", "sub", 0.03),
                ("Nats-TTL", "1h", 0.05),
                ("Other", "x", 0.2),
            ]
            headers = {
                name: value for name, value, part in options if choose.random() < share * part
            }
            frames.append(self.request(subject, b"v" * choose.randrange(50), headers))
        return frames

    def gets(self) -> list[bytes]:
        subjects = [self.subject() for _ in range(self.random.randint(1, 20))]
        return [
            self.request(f"$JS.API.DIRECT.GET.{'T' if each == 't.x' else 'S'}.{each}")
            for each in subjects
        ]

    def pull(self) -> list[bytes]:
        return [
            self.request(
                "$JS.API.CONSUMER.MSG.NEXT.S.C",
                {"batch": self.random.randint(1, 50), "no_wait": True},
            )
        ]

    def acks(self) -> list[bytes]:
        subjects, self.delivered = (
            [*self.delivered, "$JS.ACK.S.C.1.99999.1.1.0", "$JS.ACK.S.C.1"],
            [],
        )
        bodies = [b"+ACK"] * 20 + [b"", b"-NAK", b"+WPI"]
        return [
            self.request(each, self.random.choice(bodies))
            for each in subjects
            if self.random.random() < 0.9
        ]


@pytest.mark.parametrize("seed", seeds(len(STREAMS), slow=14, long=140))
def test_bursts_equal_single_requests(seed: int, tmp_path: Path) -> None:
    (tmp_path / "grants").write_text(GRANTS)
    settings = (
        {"access_file": str(tmp_path / "grants"), "audit_retention_s": 3600} if seed % 2 else {}
    )
    fast, slow, script = (
        Side(is_slow=False, **settings),
        Side(is_slow=True, **settings),
        Script(seed),
    )
    config = {
        "allow_direct": True,
        "allow_rollup_hdrs": True,
        "allow_msg_ttl": True,
        **STREAMS[seed % len(STREAMS)],
    }
    policy = "explicit" if "retention" in config else ("explicit", "all", "none")[seed % 3]
    consumer = {
        "durable_name": "C",
        "ack_policy": policy,
        "filter_subject": "s.a.*" if seed % 4 == 3 else "",
    }
    limits = {"ack_wait": 10**9, "max_ack_pending": 40} if policy != "none" else {}
    for frame in (
        script.request("$JS.API.STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"], **config}),
        script.request(
            "$JS.API.STREAM.CREATE.T", {"name": "T", "subjects": ["t.>"], "allow_direct": True}
        ),
    ):
        assert fast.exchange([frame]) == slow.exchange([frame])
    for step in range(25):
        if step == (0 if "retention" in config else 6):  # until then, nothing follows the stream
            frame = script.request(
                "$JS.API.CONSUMER.CREATE.S.C", {"stream_name": "S", "config": consumer | limits}
            )
            assert fast.exchange([frame]) == slow.exchange([frame])
        kinds = script.random.choices(
            [script.puts, script.gets, script.pull, script.acks], [3, 1, 2, 1], k=2
        )
        frames = [frame for kind in kinds for frame in kind()]
        received = fast.exchange(frames)
        assert received == slow.exchange(frames)
        assert fast.state() == slow.state()
        script.delivered += [each.decode() for each in ACK_SUBJECT.findall(b"".join(received))]
        script.lasts = {
            each: fast.rig.broker.partition.parts[Streams].find("S").last_of(each.encode())
            for each in SUBJECTS
        }
    assert fast.events() == slow.events()
    assert fast.rig.broker.partition.parts[Streams].find("S").last_seq > 20
    if config.get("storage") != "memory":  # a burst waits once for its commit
        assert fast.rig.broker.commit.stats.completions < slow.rig.broker.commit.stats.completions
    fast.rig.finish()
    slow.rig.finish()


class MixedRuns(Run):
    """The model of a stream with failed commits and restarts. Its runs have several subjects, and ids."""

    taken = 0

    def run_of_messages(self) -> list[tuple[list[Message], dict[str, Any]]]:
        def reply(*parts: list[bytes]) -> None:
            for each in zip(*parts, strict=True):
                self.js.reply(*each)

        subjects = self.random.choices(
            MODEL_SUBJECTS[: self.random.choice([3, 20])], k=self.random.randint(2, 9)
        )
        headers = [
            {"Nats-Msg-Id": f"id{self.random.randrange(99)}"} if self.random.random() < 0.2 else {}
            for _ in subjects
        ]
        replies = [self.js.begin("nobody") for _ in subjects]
        run = [
            Publish(
                subject.encode(),
                each.pop().subject.encode(),
                header_block(lines) if lines else b"",
                b"x",
            )
            for subject, each, lines in zip(subjects, replies, headers, strict=True)
        ]
        taken = self.broker.broker.parts[StreamEntrance].process_burst(self.js, reply, run)
        self.taken += taken
        for message in run[taken:]:
            self.broker.broker.parts[StreamEntrance].on_message(self.js, message, b"S")
        return [
            (each, self.model.publish(name, lines))
            for each, name, lines in zip(replies, subjects, headers, strict=True)
        ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 4, 5, 6, 8])
def test_mixed_runs_behave_like_the_model(seed: int) -> None:
    run = MixedRuns(seed)
    for _ in range(25):
        run.step()
        run.compare()
    assert run.taken > 10
    run.broker.close()
