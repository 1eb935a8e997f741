"""A message with thousands of subscribers, or thousands of timers, do not hold the event loop."""

import pytest

from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.support.later import BrokersWithUsers, open_scene


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "is_far", "queue"), [("server", False, b""), ("a", False, b"q"), ("a", True, b"")]
)
def test_many_subscribers_get_a_message_in_slices_and_in_order(
    place: str, is_far: bool, queue: bytes
) -> None:
    with open_scene(place) as scene:
        readers = [scene.connect(is_far=is_far) for _ in range(25)]
        for number, reader in enumerate(readers):
            reader.write(
                b"".join(
                    b"SUB all %b s%d\r\n" % (queue and b"q%d.%d" % (number, n), n)
                    for n in range(900)
                )
            )
            reader.subscribe("few")
        readers[-1].write(b"UNSUB s0 1\r\n")
        sender, other, loop = scene.connect(), scene.connect(address="192.0.2.2"), scene.host.loop
        with WorkCounter(loop) as work:
            sender.connection.data_received(b"PUB all 1\r\n1\r\nPUB all 1\r\n3\r\nPING\r\n")
            other.connection.data_received(b"PUB few 1\r\n2\r\nPING\r\n")
            loop.turn()
            assert b"PONG" in other.wire.flushed
            assert (b"PONG" in sender.wire.flushed) is is_far
            loop.run()
        assert work.most <= ITERATION_CALLS_MAX < work.total / 2
        assert b"PONG" in sender.wire.flushed
        for reader in readers:
            third = b"3" * (899 if reader is readers[-1] else 900)
            assert b"".join(each.payload for each in reader.take()) == b"1" * 900 + (
                third + b"2" if is_far else b"2" + third
            )


def test_timers_of_all_partitions_share_one_budget(scene: BrokersWithUsers) -> None:
    clock, loop, calls = scene.host.clock, scene.host.loop, []
    partitions = list(scene.host.broker.cluster.partitions())

    def take_3_ms() -> None:
        clock.spend(0.003)
        calls.append(None)

    for partition in partitions * 5:
        partition.timers.at(clock.monotonic_s(), take_3_ms)
    for _ in range(len(partitions) * 5):
        before = len(calls)
        loop.turn()
        assert len(calls) - before <= 2
    assert len(calls) == len(partitions) * 5
