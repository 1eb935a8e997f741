"""Which reasons of a Python function have the text of an exception."""

import pytest

import mq9
from mq9.testing.server import MemoryServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

KEY = "key-93f1"
DELIBERATE = "ValidationError: no stock"


def test_exception_as_the_reason_is_not_deliberate() -> None:
    failure = OSError(KEY)
    assert not mq9.TaskFailed(failure).is_deliberate
    assert not mq9.TaskFailed(mq9.TaskFailed(failure)).is_deliberate
    assert mq9.TaskFailed(DELIBERATE).is_deliberate
    assert mq9.RetryLater(1, failure).has_exception_text


@pytest.mark.parametrize(("reason", "is_raised"), [(f"busy: {KEY}", True), ("busy", False)])
def test_deferral_that_quotes_its_cause(reason: str, is_raised: bool) -> None:
    deferral = mq9.RetryLater(1, reason)
    deferral.__cause__ = OSError(KEY)
    assert deferral.has_exception_text is is_raised


@pytest.mark.parametrize(("how", "shown"), [("raise", "OSError"), ("refuse", DELIBERATE)])
async def test_reader_passes_on_the_error_of_a_call(how: str, shown: str) -> None:
    with MemoryServer() as server:
        async with mq9.connect(server.url) as client:
            inner, outer = [await client.mailbox_create(max_deliver=1) for _ in range(2)]

            async def stock(text: str) -> str:
                raise OSError(KEY) if text == "raise" else mq9.TaskFailed(DELIBERATE)

            async def shop(text: str) -> object:
                return await (await client.submit(inner, text)).result()

            async with client.work(inner, stock), client.work(outer, shop):
                task = await client.submit(outer, how)
                with pytest.raises(mq9.TaskFailed, match=KEY if how == "raise" else DELIBERATE):
                    await task.result()
            address, _, name = task.id.rpartition("/")
            reply = await client.command("TASK.GET", address, name, fields={"redact": True})
            assert reply["reason"] == shown
