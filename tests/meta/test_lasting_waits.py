"""A meta node warns of a wait only if it lasts longer than planned work."""

import logging

import pytest

from meta_service.waiting import ELECTION, WaitLog


def logged(
    caplog: pytest.LogCaptureFixture, texts: list[str], *, has_leader: bool
) -> dict[int, str]:
    """Return the level of the log line in each second that has one, for one text per second."""
    caplog.set_level(logging.INFO, __name__)
    waits, levels = WaitLog(logging.getLogger(__name__)), {}
    for now_s, text in enumerate(texts):
        caplog.clear()
        waits.check(text, now_s, has_leader=has_leader)
        if caplog.records:
            levels[now_s] = caplog.records[0].levelname
    return levels


def test_rolling_restart_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    restarts = ["n1"] * 20 + ["n2"] * 20 + [""] * 60
    assert logged(caplog, restarts, has_leader=True) == {1: "INFO", 21: "INFO"}
    assert logged(caplog, ([ELECTION] * 12 + [""]) * 3, has_leader=False) == {}


def test_each_lasting_wait_causes_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    elections = ([ELECTION] * 99 + [""]) * 2
    assert logged(caplog, elections, has_leader=False) == {15: "WARNING", 115: "WARNING"}
    assert logged(caplog, ["n1"] * 99, has_leader=True) == {1: "INFO", 30: "WARNING"}
