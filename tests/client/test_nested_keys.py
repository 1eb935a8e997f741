"""The keys of nested steps where Python differs from the other clients: arguments, branches and threads."""

import asyncio
import secrets

import pytest

import mq9
from mq9.testing import simulate

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("style", ["in order", "in a thread", "in branches"])
async def test_nested_step_has_its_own_key_in_each_try(style: str) -> None:
    calls: list[tuple[str, str]] = []

    def charge(item: str, _text: str = "") -> None:
        calls.append((item, mq9.current_task().step_key))

    def fail_once() -> None:
        charge("outer")
        if len(calls) == 3:
            raise ConnectionError

    async def in_order() -> None:
        for item in "ab":
            await mq9.current_task().step("charge", charge, item, secrets.token_hex())
        fail_once()

    def in_a_thread() -> None:
        for item in "ab":
            mq9.current_task().step("charge", charge, item, secrets.token_hex())
        fail_once()

    async def branch(item: str) -> None:
        await mq9.current_task().step("charge", charge, item)

    async def in_branches() -> None:
        await asyncio.gather(*map(branch, "ba" if calls else "ab"))
        fail_once()

    async def order(_: None, task: mq9.RunningTask) -> None:
        pay = {"in order": in_order, "in a thread": in_a_thread, "in branches": in_branches}[style]
        await task.step("pay", pay, attempts=2, retry_delay_s=0)

    await simulate(order)
    assert sorted(calls[:3]) == sorted(calls[3:])
    assert len({key for _, key in calls}) == 3


@pytest.mark.parametrize("second_try", ["bc", "bac"])
@pytest.mark.parametrize("retry_delay_s", [0, 3600])
async def test_try_that_skips_or_reorders_items_keeps_their_keys(
    second_try: str, retry_delay_s: int
) -> None:
    tries, charged = ["ab", second_try], {}

    async def charge(item: str) -> None:
        charged.setdefault(mq9.current_task().step_key, set()).add(item)

    async def pay() -> None:
        for item in tries.pop(0):
            await mq9.current_task().step("charge", charge, item)
        if tries:
            raise ConnectionError

    async def order(_: None, task: mq9.RunningTask) -> None:
        await task.step("pay", pay, attempts=2, retry_delay_s=retry_delay_s)

    await simulate(order)
    assert list(charged.values()) == [{"a"}, {"b"}, {"c"}]
