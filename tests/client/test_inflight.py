"""The rules of InflightMessages: as examples, and all together with random sequences of events."""

from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from mq9.client.consumers.inflight import PENDING_ACKS_MAX, SOON_S, STALLED_S, InflightMessages
from mq9.client.consumers.leases import Lease
from mq9.client.data.message import Message, Priority


def _messages(msg_ids: Iterable[int]) -> list[Message]:
    return [Message(msg_id, b"", Priority.NORMAL, 0) for msg_id in msg_ids]


def _lease(end_s: float = 30, fence: str = "f") -> Lease:
    lease = Lease("box", "g", 30, lambda *_: None)
    lease.begin(fence, end_s - 30, 1)
    return lease


def _add(
    inflight: InflightMessages, msg_ids: Iterable[int], lease: Lease | None = None, now_s: float = 0
) -> list[int]:
    """The ids of the messages that are new."""
    return [
        message.msg_id for message in inflight.add(_messages(msg_ids), lease or _lease(), now_s)
    ]


def _next(inflight: InflightMessages, now_s: float = 0.0) -> int | None:
    message = inflight.next(now_s)
    return None if message is None else message.msg_id


def _handle(inflight: InflightMessages, start_s: float, end_s: float) -> None:
    message = inflight.next(start_s)
    assert message is not None
    assert inflight.on_handled(message, end_s)


def _fast(limit: int) -> InflightMessages:
    """After fast work, a consumer fetches up to its limit."""
    inflight = InflightMessages(limit, 1)
    _add(inflight, range(-100, 0))
    for _ in range(100):
        _handle(inflight, 0, 0)
    inflight.on_acknowledged(range(-100, 0))
    assert inflight.window == limit
    return inflight


def test_window_follows_the_speed_of_the_workers() -> None:
    inflight = InflightMessages(100, 2)
    assert inflight.fetch_size() == 2  # the speed is still unknown
    _add(inflight, range(1, 60))
    for _ in range(40):
        _handle(inflight, 0, 0)
    assert inflight.window == 100
    _handle(inflight, 0, 10 * SOON_S)
    assert inflight.window == 2
    assert inflight.fetch_size() == 0  # there are still 18 buffered messages


def test_buffered_messages_return_when_no_worker_takes_them() -> None:
    inflight = _fast(10)
    _add(inflight, [1, 2, 3], now_s=5)
    assert inflight.stop_waiting(5) == []  # the workers were idle before, which is not their fault
    assert _next(inflight, 5) == 1
    assert inflight.stop_waiting(5 + STALLED_S / 2) == []
    assert inflight.stop_waiting(5 + STALLED_S) == [("f", 2), ("f", 3)]
    assert inflight.window == 1
    assert inflight.fetch_size() == 0


def test_batch_returns_when_the_work_turns_slow() -> None:
    """Each message takes less than STALLED_S, so the worker never stands still for that long."""
    inflight = _fast(100)
    _add(inflight, range(1, 101))
    _handle(inflight, 0, STALLED_S / 2)
    _handle(inflight, STALLED_S / 2, STALLED_S)
    assert inflight.stop_waiting(STALLED_S) == [("f", msg_id) for msg_id in range(3, 101)]


def test_batch_stays_after_one_slow_message() -> None:
    inflight = _fast(100)
    _add(inflight, range(1, 101))
    _handle(inflight, 0, STALLED_S / 2)
    for _ in range(30):
        _handle(inflight, STALLED_S / 2, STALLED_S / 2)
    assert inflight.stop_waiting(STALLED_S) == []


def test_fetch_size_waits_for_half_of_the_capacity() -> None:
    inflight = _fast(4)
    assert inflight.fetch_size() == 4
    _add(inflight, [1, 2, 3, 4])
    assert inflight.fetch_size() == 0
    _handle(inflight, 0, 0)
    assert inflight.fetch_size() == 0  # one free place is not enough for a request
    _handle(inflight, 0, 0)
    assert inflight.fetch_size() == 2  # handled messages do not use the capacity


def test_fetch_size_is_zero_if_too_many_acks_are_pending() -> None:
    inflight = _fast(100)
    for first in range(0, PENDING_ACKS_MAX, 100):
        _add(inflight, range(first, first + 100))
        for _ in range(100):
            _handle(inflight, 0, 0)
    assert inflight.fetch_size() == 0
    for messages in inflight.pending_acks().values():
        inflight.on_acknowledged(message.msg_id for message in messages)
    assert inflight.fetch_size() == 100


def test_buffered_message_with_expired_lease_is_dropped() -> None:
    inflight = InflightMessages(4, 1)
    _add(inflight, [1, 2])
    assert _next(inflight, 29.9) == 1
    assert _next(inflight, 30) is None
    assert _add(inflight, [2], _lease(60)) == [2]


def test_message_in_progress_is_not_handed_out_again() -> None:
    inflight = InflightMessages(4, 1)
    old, new = _lease(), _lease(90, "new")
    _add(inflight, [1], old)
    assert _next(inflight) == 1
    assert _add(inflight, [1], new) == []
    assert _next(inflight, 60) is None
    assert (list(old.unfinished), list(new.unfinished)) == ([], [1])
    assert inflight.clear_unfinished() == [("new", 1)]


def test_message_acknowledged_during_a_fetch_is_not_new() -> None:
    inflight = InflightMessages(4, 1)
    _add(inflight, [1])
    inflight.on_fetch_sent()
    _handle(inflight, 0, 0)
    inflight.on_acknowledged([1])
    assert _add(inflight, [1, 2]) == [2]
    inflight.on_fetch_sent()
    # this FETCH was sent after the acknowledgement, so it is a new delivery
    assert _add(inflight, [1]) == [1]


def test_lost_message_can_be_delivered_again() -> None:
    inflight = InflightMessages(4, 1)
    _add(inflight, [1, 2])
    assert _next(inflight) == 1
    assert inflight.on_lost(1)
    assert not inflight.on_lost(2)
    assert _next(inflight) is None
    assert _add(inflight, [1, 2]) == [1, 2]


def test_kept_message_has_its_lease_until_it_is_acknowledged() -> None:
    inflight = InflightMessages(2, 1)
    lease = _lease()
    inflight.add(messages := _messages([1, 2]), lease, 0)
    assert _next(inflight) == 1
    inflight.on_kept(1, 0)
    assert _next(inflight) == 2
    inflight.on_kept(2, 0)
    assert inflight.fetch_size() == 1
    assert list(lease.unfinished) == [1, 2]
    assert inflight.on_handled(messages[0], 0)
    assert list(lease.unfinished) == [2]
    assert inflight.clear_unfinished() == [("f", 2)]


def test_kept_message_is_handed_out_again_after_its_lease() -> None:
    inflight = InflightMessages(2, 1)
    _add(inflight, [1])
    assert _next(inflight) == 1
    inflight.on_kept(1, 0)
    assert _add(inflight, [1], _lease(90)) == [1]


def test_pending_acks_are_ordered() -> None:
    inflight = InflightMessages(5, 1)
    lease = _lease()
    _add(inflight, [5, 3, 9], lease)
    _handle(inflight, 0, 0)
    _handle(inflight, 0, 0)
    assert [message.msg_id for message in inflight.pending_acks()[lease]] == [5, 3]
    inflight.on_acknowledged([5, 3])
    _handle(inflight, 0, 0)
    assert [message.msg_id for message in inflight.pending_acks()[lease]] == [9]


def test_message_that_was_acknowledged_too_late_is_known() -> None:
    inflight = InflightMessages(5, 1)
    finished, rejected = _messages([1, 2])
    _add(inflight, [1, 2])
    inflight.on_ack_rejected(finished, is_finished=True)
    inflight.on_ack_rejected(rejected, is_finished=False)
    assert _add(inflight, [1, 2]) == [1, 2]
    # a new mailbox with the same address uses the ids again
    other = Message(1, b"", Priority.NORMAL, 0, create_time_ms=5)
    assert [inflight.is_finished(message) for message in (rejected, finished, finished)] == [
        False,
        True,
        False,
    ]
    inflight.on_ack_rejected(finished, is_finished=True)
    assert not inflight.is_finished(other)


def test_acknowledged_copy_of_a_message_is_not_returned() -> None:
    """The broker has delivered a kept message again, and the program acknowledges it before it gets the copy."""
    inflight = InflightMessages(5, 1)
    _add(inflight, [1])
    assert _next(inflight) == 1
    inflight.on_kept(1, 0)
    assert _add(inflight, [1]) == [1]
    inflight.on_acknowledged([1])
    inflight.drop_unfenced()
    assert inflight.clear_buffer() == []


def test_clear_buffer_returns_only_buffered_messages() -> None:
    inflight = InflightMessages(5, 1)
    _add(inflight, [1, 2, 3])
    assert _next(inflight) == 1
    assert inflight.clear_buffer() == [("f", 2), ("f", 3)]
    assert inflight.clear_unfinished() == [("f", 1)]
    assert _next(inflight) is None


EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("fetch"), st.lists(st.integers(1, 12), max_size=6, unique=True)),
        st.tuples(
            st.sampled_from(["next", "finish", "ack", "lose", "return", "stall"]), st.just([])
        ),
        st.tuples(st.just("time"), st.lists(st.integers(1, 40), min_size=1, max_size=1)),
    ),
    max_size=60,
)


@given(EVENTS)
def test_no_sequence_of_events_hands_out_a_message_twice(
    events: list[tuple[str, list[int]]],
) -> None:
    """A worker never gets a message that another worker handles, or a message whose lease has expired."""
    inflight = InflightMessages(5, 2)
    now_s = 0.0
    leases: dict[int, Lease] = {}
    working: list[Message] = []
    for event, values in events:
        if event == "fetch":
            inflight.on_fetch_sent()
            lease = _lease(now_s + 30)
            inflight.add(_messages(values), lease, now_s)
            leases.update(dict.fromkeys(values, lease))
        elif event == "next":
            message = inflight.next(now_s)
            if message is not None:
                assert leases[message.msg_id].end_s > now_s
                assert message not in working
                working.append(message)
        elif event == "finish" and working:
            inflight.on_handled(working.pop(0), now_s)
        elif event == "ack":
            for messages in inflight.pending_acks().values():
                inflight.on_acknowledged([message.msg_id for message in messages])
        elif event == "lose" and working:
            assert inflight.on_lost(working.pop(0).msg_id)
        elif event == "return" and working:
            assert inflight.on_returned(working.pop(0).msg_id, now_s) == "f"
        elif event == "stall":
            inflight.stop_waiting(now_s)
        elif event == "time":
            now_s += values[0]
        assert 0 <= inflight.fetch_size() <= 5
        # Exactly the messages that the program works on, or will work on, keep their leases.
        assert {message.msg_id for message in working} <= {
            msg_id for lease in leases.values() for msg_id in lease.unfinished
        }
