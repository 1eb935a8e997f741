"""Key-value buckets with nats-py."""

import asyncio

import nats
import pytest
from nats.js import JetStreamContext
from nats.js.errors import KeyNotFoundError, KeyWrongLastSequenceError


@pytest.mark.parametrize("direct", [False, True])
def test_a_bucket_has_conditional_updates(server_url: str, direct: bool) -> None:
    async def main() -> None:
        async with await nats.connect(server_url, allow_reconnect=False) as client:
            await use_bucket(client.jetstream(timeout=30), direct)

    asyncio.run(main())


async def use_bucket(js: JetStreamContext, direct: bool) -> None:
    kv = await js.create_key_value(bucket=f"conditions{direct}", history=2, direct=direct)
    assert [await kv.put("a.b", b"1"), await kv.create("c", b"x")] == [1, 2]
    results = await asyncio.gather(
        *(kv.update("a.b", b"%d" % number, last=1) for number in range(10)), return_exceptions=True
    )
    assert results[0] == 3
    assert all(isinstance(result, KeyWrongLastSequenceError) for result in results[1:])
    entry = await kv.get("a.b")
    assert (entry.value, entry.revision) == (b"0", 3)
    await kv.delete("c")
    with pytest.raises(KeyNotFoundError):
        await kv.get("c")
    assert await kv.create("c", b"y") == 5
    await kv.purge("a.b")
    assert (await kv.status()).values == 3
