"""Steps, waits and signals stay when their rows move: in splits and merges, and in a restore on a single server."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.server_data import merged, rows
from tests.cluster.shard_layouts import ALL, HALVES, SINGLE
from tests.mailbox.leaps import leap
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.writing.large_files import File

SLEEP_S = 600


def call(
    client: InProcessClient, verb: str, run: dict[str, Any], header: bytes = b"", **body: Any
) -> dict[str, Any]:
    if verb != "SIGNAL":
        body["fence"] = run["fence"]
    return good(client.command(f"TASK.{verb}.{run['box']}.{run['task']}", body, header))


def take(client: InProcessClient, box: str = "box") -> list[dict[str, Any]]:
    return [each | {"box": box} for each in fetch(client, box=box)]


class Waiting:
    """One task for each kind of wait, one that has continued behind a new one, and steps that wait for their deletion."""

    def __init__(self, client: InProcessClient) -> None:
        for box in ("box", "talk"):
            good(client.command("MAILBOX.CREATE", {"name": box, "task_keep": 5}))
        for payload in (b"sleep", b"signal", b"parent", b"continued", b"deleted"):
            good(send(client, payload))
        self.sleeper, self.listener, parent, continued, deleted = take(client)
        self.file = File(parts=(b"[1]",)).put(client)
        steps = [{"kind": "step", "name": "large", "value": self.file.reference()}]
        now_ms = call(
            client, "UPDATE", self.sleeper, header_block(object=self.file.header), steps=steps
        )["now_ms"]
        call(client, "UPDATE", self.sleeper, wait={"until_ms": now_ms + SLEEP_S * 1000})
        call(client, "SIGNAL", self.listener, header_block(msg_id="once"), name="early")
        call(client, "UPDATE", self.listener, wait={"signals": ["paid"], "signals_after": 1})
        node = call(client, "SUBMIT", parent, key="k", sends=[{"to": "talk"}])["node"]
        call(client, "UPDATE", parent, wait={"children": [node]})
        good(send(client, b"new"))
        call(client, "UPDATE", continued, wait={"until_ms": 1})
        call(client, "UPDATE", deleted, steps=[{"kind": "step", "name": "a"}], state="completed")
        call(client, "DELETE", deleted)

    def check(self, broker: InProcessBroker) -> None:
        client = broker.client()

        def complete(box: str = "box") -> list[str]:
            runs = take(client, box)
            for run in runs:
                call(client, "UPDATE", run, state="completed")
            return [run["payload"] for run in runs]

        assert complete() == ["continued", "new"]
        leap(broker.loop, SLEEP_S / 2, 10)  # the parent probes its child
        assert complete() == []
        assert call(client, "SIGNAL", self.listener, header_block(msg_id="once"), name="early")[
            "duplicate"
        ]
        call(client, "SIGNAL", self.listener, name="paid")
        complete("talk")
        assert complete() == ["signal", "parent"]
        leap(broker.loop, SLEEP_S / 2 + 1, 10)
        assert [each["name"] for each in call(client, "STEPS", self.sleeper)["steps"]] == ["large"]
        assert self.file.exists(client)
        assert complete() == ["sleep"]
        leap(broker.loop, 3 * 3600, 10)
        assert not any(
            rows(broker.broker.store, table) for table in (Table.STEP, Table.TASK, Table.OBJECT)
        )


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    with closing(InProcessCluster("ab", shards=SINGLE)) as cluster:
        yield cluster


@pytest.mark.parametrize("shapes", [({ALL: "b"},), ({ALL: "b"}, HALVES), ({ALL: "a"}, SINGLE)])
def test_waits_continue_after_merges_and_splits(
    cluster: InProcessCluster, shapes: tuple[dict[range, str], ...]
) -> None:
    waiting = Waiting(cluster["a"].client())
    for shape in shapes:
        cluster.reshape(shape)
    waiting.check(cluster["b"])


def test_waits_continue_after_a_restore_with_other_slots(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    waiting = Waiting(cluster["a"].client())
    with closing(
        InProcessBroker(store=merged(cluster.store, tmp_path), embedding="none")
    ) as single:
        waiting.check(single)
