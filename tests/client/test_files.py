"""What only the Python client does with files. sdk/conformance/test_objects.py has the rest."""

import io
from pathlib import Path

import pytest

import mq9
from tests.support.server import ServerProcess

CONTENT = b"0123456789" * 60_000


def test_program_without_async(shared_server: ServerProcess, tmp_path: Path) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create(ttl_s=600)
        client.send(box, io.BytesIO(CONTENT))
        message = client.receive(box)
        message.save(tmp_path / "copy")
        with message.open() as file:
            assert (file.read(3), len(file.read())) == (b"012", len(CONTENT) - 3)
    assert (tmp_path / "copy").read_bytes() == CONTENT


@pytest.mark.anyio
async def test_mistakes_name_their_cause(shared_server: ServerProcess, tmp_path: Path) -> None:
    written = io.BytesIO()
    written.write(b"x")
    mistakes = {
        "seek": written,
        '"rb"': io.StringIO("x"),
        "as a file": CONTENT * 2,
        "whole payload": {"file": tmp_path},
    }
    async with mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create(ttl_s=600)
        for hint, payload in mistakes.items():
            with pytest.raises(mq9.RequestError, match=hint):
                await client.send(box, payload)
        await client.send(box, io.BytesIO(CONTENT))
        (message,) = await client.fetch(box)
        with pytest.raises(mq9.RequestError, match="async for"):
            message.open().read()
        with pytest.raises(FileNotFoundError, match="missing/copy"):
            await message.save(tmp_path / "missing" / "copy")
