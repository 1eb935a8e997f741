"""An acknowledgement without a reply subject needs no `Request`. Its result is that of one with a reply subject."""

from pathlib import Path

import pytest

from mq9.testing.broker import InProcessBroker
from tests.mailbox.reading.workers import Worker, send


@pytest.mark.parametrize("payload", [b"", b"+ACK"])
@pytest.mark.parametrize("has_reply", [False, True])
def test_both_paths_acknowledge_the_same(tmp_path: Path, payload: bytes, has_reply: bool) -> None:
    broker = InProcessBroker(tmp_path / "data")
    sender = broker.client()
    sender.command("MAILBOX.CREATE", {"name": "box"})
    send(sender, b"1", b"2", b"3")  # these have one lease
    worker, other = Worker(broker, 5), Worker(broker, 9, "other")
    send(sender, b"4", b"5", b"6", b"7")  # and each of these has its own
    assert worker.ids() == [1, 2, 3, 4, 5]
    for msg_id in (5, 2, 2, 1):
        (worker.request if has_reply else worker.report)(msg_id, payload)
    broker.loop.run()
    assert worker.ids() == [6, 7]
    assert other.ids() == [1, 2, 3, 4, 5, 6, 7]
    assert broker.broker.counters.acks == 3
    broker.restart()
    worker = Worker(broker, 9)
    broker.advance(10.1)  # the first worker could have returned
    assert sorted(worker.ids()) == [3, 4, 6, 7]
    broker.close()
