"""The explicit forms in functions without `async`, whose items run in threads."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from mq9.testing import After, ScriptError, simulate_crashes_sync, simulate_sync

HOUR_S, DAY_S = 3600, 86_400


def test_step_keys_in_forms_do_not_depend_on_a_token():
    def step_keys(token):
        def function(_, task):
            def pay(item):
                return task.step("pay", lambda *_: task.step_key, item, token)

            with task.timeout("all", DAY_S):
                return [pay("fee"), *task.map("orders", pay, ["a", "b"]), pay("fee")]

        return simulate_sync(function).result

    keys = step_keys("first token")
    assert (step_keys("fresh token"), len(set(keys))) == (keys, 4)


def test_order_of_completion_replays_against_the_threads():
    orders = []

    def function(_, task):
        has_ended = {item: threading.Event() for item in "ab"}
        is_first_run = task.message.attempt == 1

        def work(item):
            if is_first_run and item == "a":
                has_ended["b"].wait()
            if not is_first_run and item == "b":
                has_ended["a"].wait()
            if not is_first_run:
                has_ended[item].set()
            return item.upper()

        orders.append([])
        with task.as_completed("work", work, ["a", "b"]) as results:
            for item, result in results:
                orders[-1].append(result)
                has_ended[item].set()
        task.sleep("night", DAY_S)

    assert simulate_sync(function).state == "completed"
    assert orders == [["B", "A"], ["B", "A"]]


@pytest.mark.slow
def test_passing_error_repeats_only_its_own_step():
    tries = Counter()

    def pay(item):
        tries[item] += 1
        if (item, tries[item]) == (2, 1):
            raise ConnectionError
        return item

    def function(_, task):
        with task.as_completed(
            "pay", lambda n: task.step("pay", pay, n), range(8), limit=4
        ) as paid:
            seen = [task.step("log", lambda result=result: result) for _, result in paid]
        task.sleep("night", DAY_S)
        return seen

    assert sorted(simulate_sync(function, attempts=2).result) == list(range(8))
    assert tries == Counter([*range(8), 2])


def test_timeout_interrupts_a_running_step():
    is_released = threading.Event()

    def function(_, task):
        paths = []
        for _ in range(2):
            try:
                with task.timeout("model", 0.05):
                    task.step("model", is_released.wait)
            except TimeoutError:
                paths.append("expired")
        task.sleep("night", DAY_S)
        return paths

    try:
        assert simulate_sync(function).result == ["expired", "expired"]
    finally:
        is_released.set()


@pytest.mark.slow
def test_nested_forms_survive_a_crash_after_each_row():
    def function(_, task):
        def shop(hours):
            with suppress(TimeoutError), task.timeout("shop", 2 * HOUR_S):
                task.sleep("offer", hours * HOUR_S)
                return task.map("parts", lambda n: task.step("buy", lambda: n), [hours])
            return task.wait_for("never")

        seen = []
        with (
            suppress(TimeoutError),
            task.timeout("all", 3 * HOUR_S),
            task.as_completed("shops", shop, {1, 9}) as results,
        ):
            seen.extend(result for _, result in results)
        return [*seen, task.approve("Buy?")]

    report = simulate_crashes_sync(function, answers={"Buy?": True})
    assert report.outcome.result == [[1], True]
    assert (report.repeats, report.differences) == ([], [])


def test_leaving_early_and_a_caught_error_replay():
    def function(_, task):
        def offer(hours):
            task.sleep("offer", hours * HOUR_S)
            return 10 // (hours - 2)

        with task.as_completed("first", offer, [5, 3]) as results:
            winner, _ = next(results)
        with suppress(ZeroDivisionError):
            task.map("all", offer, [9, 2])
        task.sleep("night", HOUR_S)
        return winner

    outcome = simulate_sync(function)
    assert (outcome.result, outcome.elapsed_s) == (3, 6 * HOUR_S)


def test_many_items_need_a_limit():
    outcome = simulate_sync(lambda _, task: task.map("all", str, range(1001)))
    assert "pass a `limit`" in outcome.reason


def test_timeout_of_a_future_is_reported():
    def function(_, task):
        task.now()
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(task.approve, "Refund?").result(timeout=HOUR_S)

    with pytest.raises(ScriptError, match="paused: a native timeout"):
        simulate_sync(function, answers={"Refund?": After(DAY_S, True)})
