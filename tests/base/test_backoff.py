"""Both forms of the backoff give the same pauses."""

from mq9.common.base.backoff import next_pause, pause_after


def test_pause_doubles_up_to_its_limit() -> None:
    expected = [0.5, 1, 2, 3, 3]
    assert [next_pause(previous, 0.5, 3) for previous in [0, *expected[:-1]]] == expected
    assert [pause_after(failures, 0.5, 3) for failures in (1, 2, 3, 4, 10**6)] == expected
