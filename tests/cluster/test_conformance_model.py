"""Random commands and changes of the leader: the cluster replies like the oracle.

Each command comes from a client of a random broker. The state machine is that of tests/mailbox/test_model.py
without its clock: time passes by itself here, so nothing expires during a test.
"""

import asyncio
import itertools
import json
import random
from collections.abc import Iterator
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import rule, run_state_machine_as_test

from broker_node.storage.layout import slot_of
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster.processes import Cluster
from tests.mailbox.mailbox_machine import GROUPS, IDS, MODES, TAGS, MailboxMachine
from tests.meta.cluster import until
from tests.support.raw import RawClient, publication

STEPS: Final = 30
LONG_MS: Final = 3_600_000
# only the test changes leaders, even if the machine is busy
LONG_SESSIONS: Final = {"lease_s": 5.0, "session_s": 10.0}
_names = itertools.count(1)


class FrozenClock:
    """The clock of the oracle. An example ends before any delayed message is due."""

    def wall_ms(self) -> int:
        return 0


class LiveClient:
    """A connection to a random broker, with the interface of an InProcessClient."""

    def __init__(self, raw: RawClient, box: str) -> None:
        self._raw = raw
        self._box = box

    def command(
        self, command: str, body: bytes | dict[str, Any] = b"", header: bytes = b""
    ) -> dict[str, Any]:
        name, _, tail = command.partition(".box")
        if isinstance(body, dict) and body.get("name") in ("box", "other"):
            body = {**body, "name": self._address(body["name"])}
        if isinstance(body, dict) and "ack_wait_ms" in body.get("config", {}):
            body = {**body, "config": {**body["config"], "ack_wait_ms": LONG_MS}}
        subject = f"$mq9.AI.{name}.{self._box}{tail}" if ".box" in command else f"$mq9.AI.{name}"
        payload = json.dumps(body).encode() if isinstance(body, dict) else body
        reply: dict[str, Any] = self._raw.request(subject.encode(), payload, header=header).json()
        return reply

    def send(self, box: str, payload: bytes, **lines: Any) -> dict[str, Any]:
        headers = {f"mq9-{name.replace('_', '-')}": str(value) for name, value in lines.items()}
        return self._raw.call(f"$mq9.AI.MSG.SEND.{self._box}".encode(), payload, headers=headers)

    def _address(self, name: str) -> str:
        return self._box if name == "box" else f"{self._box}.{name}"

    def send_run(
        self, name: str, messages: list[tuple[bytes, bytes]], command: str = "SEND"
    ) -> list[dict[str, Any]]:
        return self.send_mixed([(name, *message) for message in messages], command)

    def send_mixed(
        self, messages: list[tuple[str, bytes, bytes]], command: str = "SEND"
    ) -> list[dict[str, Any]]:
        inbox = b"_INBOX.run%d." % next(_names)
        subjects = [inbox + b"%d" % number for number in range(len(messages))]
        self._raw.sub(inbox + b"*")
        self._raw.send(
            b"".join(
                publication(
                    f"$mq9.AI.MSG.{command}.{self._address(name)}".encode(), payload, reply, header
                )
                for reply, (name, header, payload) in zip(subjects, messages, strict=True)
            )
        )
        replies = {
            frame.subject: frame.json() for frame in (self._raw.next_frame() for _ in messages)
        }
        return [replies[reply] for reply in subjects]

    def close(self) -> None:
        self._raw.close()


class LiveBroker:
    """The cluster, with the interface of an InProcessBroker."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.clock = FrozenClock()
        self.box = f"model.{next(_names)}"
        self._rng = random.Random(self.box)
        self._open: list[LiveClient] = []

    def client(self) -> LiveClient:
        raw = self._rng.choice(self.cluster.running).dial()
        raw.connect()
        self._open.append(LiveClient(raw, self.box))
        return self._open[-1]

    def restart(self) -> None:
        """Another broker leads the mailbox."""
        asyncio.run(self._move())

    async def _move(self) -> None:
        slot = slot_of(self.box.encode(), self.cluster.slots)
        async with self.cluster.client() as client:

            async def moved() -> bool:
                view = next(each for each in (await client.view()).slots if each.slot == slot)
                other = self._rng.choice(
                    [node for node in view.isr if node != view.primary] or [view.primary]
                )
                request = meta.TransferPrimary(slot=slot, epoch=view.epoch, ver=view.ver, to=other)
                reply = await client.admin(meta.AdminRequest(transfer=request))
                return reply.result.outcome == meta.OK

            await until("another leader", moved)
        await self.cluster.settled()

    def close(self) -> None:
        for client in self._open:
            client.close()


class ClusterMachine(MailboxMachine):
    """One mailbox of a cluster, and three connections to random brokers."""

    cluster: Cluster
    has_moved = False

    def make_broker(self) -> Any:
        return LiveBroker(self.cluster)

    @rule(
        tier=st.integers(0, 3),
        payload=st.sampled_from((b"one", b"two", b"\xff\x00")),
        key=st.sampled_from(("", "", "k", "l")),
        tags=TAGS,
        delay_s=st.sampled_from((0, 0, 0, 3600)),
        sent_id=st.sampled_from(("", "", "m1", "m2")),
    )
    def send(
        self,
        *,
        tier: int,
        payload: bytes,
        key: str,
        tags: tuple[str, ...],
        delay_s: int,
        sent_id: str,
    ) -> None:
        super().send(
            tier=tier,
            payload=payload,
            key=key,
            tags=tags,
            ttl_s=0,
            delay_s=delay_s,
            sent_id=sent_id,
        )

    def check_ack(self, reply: dict[str, Any], group: str, msg_ids: list[int]) -> None:
        # the new leader cannot exclude that the former one has delivered the message
        if reply["error"]:
            assert reply["code"] == "DELIVERY_LOST"
            assert self.has_moved
            assert any(msg_id not in self.oracle.groups[group].held for msg_id in msg_ids)

    @rule()
    def restart(self) -> None:
        # Whether a lease survives depends on its age, which the oracle does not know.
        for name, group in self.oracle.groups.items():
            if group.held:
                self.ack(owner=0, group=name, msg_ids=list(group.held), mode="single")
        self.has_moved = True
        super().restart()

    @rule(group=GROUPS, msg_ids=st.lists(IDS, min_size=1, max_size=3), mode=MODES)
    def nack(self, group: str, msg_ids: list[int], mode: str) -> None:
        super().nack(group=group, msg_ids=msg_ids, mode=mode, delay_s=0)

    def pass_time(self, seconds: float) -> None:
        """Time passes by itself."""

    def disconnect(self, owner: int) -> None:
        """The leader releases the client's leases a little later.

        The oracle cannot model this, so no client disconnects.
        """


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    instance = Cluster(tmp_path_factory.mktemp("model"), metas=1, meta_settings=LONG_SESSIONS)
    try:
        instance.start()
        asyncio.run(instance.settled())
        yield instance
    finally:
        instance.finish(check=False)


def machine_on(cluster: Cluster) -> type[ClusterMachine]:
    return type("Machine", (ClusterMachine,), {"cluster": cluster})


SETTINGS: Final = settings(
    stateful_step_count=STEPS,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    database=None,
    derandomize=True,
)


@pytest.mark.slow
def test_cluster_replies_like_the_oracle(cluster: Cluster) -> None:
    run_state_machine_as_test(machine_on(cluster), settings=settings(SETTINGS, max_examples=8))


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_cluster_replies_like_the_oracle_for_long(cluster: Cluster) -> None:
    run_state_machine_as_test(machine_on(cluster), settings=settings(SETTINGS, max_examples=500))
