"""Object stores with nats-py."""

import asyncio
import random

import nats
import pytest
from nats.js import JetStreamContext
from nats.js.errors import APIError, NotFoundError


def test_an_object_is_stored_replaced_and_sealed(server_url: str) -> None:
    async def main() -> None:
        async with await nats.connect(server_url, allow_reconnect=False) as client:
            await use_store(client.jetstream(timeout=30))

    asyncio.run(main())


async def use_store(js: JetStreamContext) -> None:
    store, data = await js.create_object_store("files"), random.Random(1).randbytes(1_500_000)
    await store.put("report", data[::-1])
    stored = await store.put("report", data)
    await store.put("draft", b"text")
    await store.delete("draft")
    assert (await store.get("report")).data == data
    with pytest.raises(NotFoundError):
        await store.get("draft")
    # the old chunks are gone
    assert (await js.stream_info("OBJ_files")).state.messages == (stored.chunks or 0) + 2
    await store.seal()  # type: ignore[no-untyped-call]  # nats-py has no types for it
    with pytest.raises(APIError, match="sealed"):
        await store.put("late", b"text")
