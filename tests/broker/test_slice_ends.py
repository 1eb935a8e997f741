"""Where the time slice of a client can end."""

from __future__ import annotations

from mq9.common.config.limits import SLICE_S
from mq9.testing.clock import ManualClock
from tests.broker.socketless import SocketlessConnection

PUSHED = b"$mq9.AI.MAILBOX.MSG.box."


class StalledClock(ManualClock):
    """While it stalls, each slice is over after its first frame."""

    stalls = False

    def monotonic_s(self) -> float:
        if self.stalls:
            self.advance(SLICE_S)
        return super().monotonic_s()


def stalled_client_of_ten_messages():
    clock = StalledClock()
    rig = SocketlessConnection(clock=clock)
    rig.feed(b'CONNECT {"verbose":false}\r\n')
    rig.feed(b'PUB $mq9.AI.MAILBOX.CREATE 14\r\n{"name":"box"}\r\n')
    rig.loop.run()
    rig.feed(b"PUB $mq9.AI.MSG.SEND.box 1\r\nx\r\n" * 10)
    rig.loop.run()
    clock.stalls = True
    return rig


def test_replay_waits_for_the_maximum_that_follows_its_sub():
    rig = stalled_client_of_ten_messages()
    rig.feed(b"SUB %b* 7\r\nUNSUB 7 3\r\n" % PUSHED)
    rig.loop.run()
    assert rig.finish().count(b"MSG " + PUSHED) == 3


def test_many_subs_still_end_a_slice():
    rig = stalled_client_of_ten_messages()
    rig.connection.data_received(b"".join(b"SUB news %d\r\n" % sid for sid in range(100)))
    assert 0 < len(rig.broker.core.sublist) <= 2
    rig.loop.run()
    assert len(rig.broker.core.sublist) == 100
    rig.finish()
