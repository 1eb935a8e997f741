"""Where the time slice of a client can end."""

import pytest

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


@pytest.mark.parametrize("before", [b"", b"SUB _INBOX.a 1\r\n"])
def test_replay_waits_for_the_maximum_that_follows_its_sub(before):
    rig = stalled_client_of_ten_messages()
    rig.feed(before + b"SUB %b* 7\r\nUNSUB 7 3\r\n" % PUSHED)
    rig.loop.run()
    assert rig.finish().count(b"MSG " + PUSHED) == 3


def test_many_subs_still_end_a_slice():
    rig = stalled_client_of_ten_messages()
    rig.feed(b"".join(b"SUB %b* %d\r\n" % (PUSHED, sid) for sid in range(20)))
    [session] = rig.manager.sessions.values()
    assert 0 < len(session.subscriptions) <= 2
    rig.loop.run()
    assert len(session.subscriptions) == 20
    rig.finish()
