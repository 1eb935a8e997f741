"""The history for the charts of the console."""

from broker_node.monitor.history import POINTS, RATES, SPANS_S, History


def _broker(uptime_s: float, sent: int) -> dict[str, float]:
    return dict.fromkeys(RATES, 0) | {"uptime_s": uptime_s, "sent": sent}


def test_brokers_that_leave_and_return_cause_no_peak() -> None:
    history = History()
    samples = [
        {"a": _broker(100, 1000), "b": _broker(100, 5000)},
        {"a": _broker(105, 1010), "b": _broker(105, 5005)},
        {"a": _broker(110, 1020)},
        {"a": _broker(115, 1030), "b": _broker(115, 5015)},
        {"a": _broker(120, 1040), "restarted b": _broker(2, 4)},
        {"a": _broker(125, 1050), "restarted b": _broker(7, 9)},
    ]
    for number, brokers in enumerate(samples):
        history.add(3000 + 5 * number, brokers, {"ready": number % 4})
    assert [point["sent"] for point in history.points(3025, 600)] == [3, 2, 2, 2, 3]
    unchanged = {"delivered": 0, "acknowledged": 0, "tasks_completed": 0, "tasks_failed": 0}
    assert history.points(3025, 3600) == [{"time": 3000, "sent": 2.4, **unchanged, "ready": 3}]


def test_size_is_fixed_and_the_clock_can_go_back() -> None:
    history = History()
    times = range(0, 2 * 86_400, 60)
    for now_s in times:
        history.add(now_s, {"a": _broker(now_s, now_s)}, {"ready": 0})
    assert [len(history.points(times[-1], span_s)) for span_s in SPANS_S] == [
        10,
        60,
        POINTS,
        POINTS,
    ]
    history.add(times[-1] - 1800, {"a": _broker(10**6, 10**6)}, {"ready": 0})
    points = [point["time"] for point in history.points(times[-1] - 1800, 3600)]
    assert points == sorted(set(points))
    assert points[-1] == times[-1] - 1800
