"""A context with real servers: through `mq9 dlq redrive`, and with several workers."""

import re
from pathlib import Path

import pytest

import mq9
from tests.cli.conftest import COMMAND, Cli, environment
from tests.support.ports import prepare_cluster
from tests.support.process import Process
from tests.support.server import ServerProcess


def test_redrive_keeps_the_context(cli: Cli, shared_server: ServerProcess) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        dead, talk = client.mailbox_create(ttl_s=600), client.mailbox_create(ttl_s=600)
        jobs = client.mailbox_create(ttl_s=600, dead_letter=dead.send_address)
        client.send(talk, "earlier")
        client.send(jobs, "job", session=talk, context=1024)
        [job] = client.fetch(jobs, group_name="g", fence=True)
        client.ack(jobs, "g", job.msg_id, fence=job.fence, outcome="dead")
        assert client.receive(dead, timeout_s=20).context == job.context
        assert cli.ok("dlq", "redrive", dead, "--all").lines == ["1"]
        [again] = client.fetch(jobs, group_name="g", max_wait_s=20)
    assert (again.msg_id, [each["text"] for each in again.context]) == (2, ["earlier"])


def converse(url: str) -> None:
    """The mailboxes are in different slots, on both workers."""
    with mq9.connect_sync(url, timeout_s=60) as client:
        for number in range(6):
            box, talk = client.mailbox_create(name=f"box{number}"), client.mailbox_create()
            for text in ("a", "b", "c"):
                client.send(box, text, session=talk, context=1024)
            assert [
                [each["text"] for each in message.context] for message in client.query(box)
            ] == [[], ["a"], ["a", "b"]]
            with pytest.raises(mq9.Forbidden):
                client.send(box, "d", session=talk.send_address, context=1024)


@pytest.mark.slow
def test_context_with_workers(tmp_path: Path) -> None:
    prepare_cluster(tmp_path / "data", brokers=2, metas=1, is_shared=True)
    flags = [
        "--workers",
        "2",
        "--port",
        "0",
        "--monitor-port",
        "-1",
        "--data-dir",
        str(tmp_path / "data"),
    ]
    server = Process([*COMMAND, "server", *flags], tmp_path / "server.log", environment())
    server.spawn()
    try:
        ready = re.search(r"ready (nats://\S+)", server.read_line(60))
        assert ready is not None, server.log
        server.drain_output()
        converse(ready[1])
    finally:
        code = server.stop()
    assert code == 0, server.log
    assert "Traceback" not in server.log
