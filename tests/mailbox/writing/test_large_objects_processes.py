"""A file survives kill -9, a backup, and the conversion to workers, where its dead letter is in another slot."""

import base64
import json
import random
from pathlib import Path
from typing import Any

import nats
import pytest

from tests.cli.conftest import Cli
from tests.cli.sample_data import running
from tests.conftest import MakeServer
from tests.mailbox.writing.large_files import File


async def ask(url: str, *requests: tuple[str, Any, dict[str, str]]) -> list[dict[str, Any]]:
    """The replies to these commands, each with its body and its headers."""
    client = await nats.connect(url)
    replies = []
    for command, body, headers in requests:
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        replies.append(
            json.loads(
                (
                    await client.request(f"$mq9.AI.{command}", payload, 60, headers=headers or None)
                ).data
            )
        )
    await client.close()
    return replies


@pytest.mark.anyio
@pytest.mark.long
@pytest.mark.timeout(300)
async def test_file_after_crash_backup_and_conversion(
    start_server: MakeServer, tmp_path: Path
) -> None:
    file = File(parts=tuple(random.Random(part).randbytes(512 * 1024) for part in range(3)))
    gets: list[tuple[str, Any, dict[str, str]]] = [
        ("OBJECT.GET.box", {"id": file.id, "part": part}, {}) for part in range(3)
    ]
    server = start_server(data_dir=tmp_path / "original")
    *_, fetched = await ask(
        server.url,
        ("MAILBOX.CREATE", {"name": "box", "dead_letter": "letters", "max_deliver": 9}, {}),
        *[
            ("OBJECT.PUT.box", data, {"mq9-object": file.id, "mq9-part": str(part)})
            for part, data in enumerate(file.parts)
        ],
        ("MSG.SEND.box", file.reference(), {"mq9-object": file.header}),
        (
            "MSG.FETCH.box",
            {"group_name": "g", "deliver": "earliest", "config": {"fence": True}},
            {},
        ),
    )
    dead = {
        "group_name": "g",
        "msg_id": 1,
        "fence": fetched["messages"][0]["fence"],
        "outcome": "dead",
    }
    assert await ask(server.url, ("MSG.ACK.box", dead, {})) == [{"error": ""}]
    server.kill()
    Cli(None).ok("backup", str(tmp_path / "original"), str(tmp_path / "backup"))
    Cli(None).ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    Cli(None).ok("verify", str(tmp_path / "restored"))

    (tmp_path / "access").write_text("anyone may send, receive, manage >\n")
    with running(tmp_path / "restored", "--workers", "2") as workers:
        url = f"nats://{workers.url.rpartition('@')[2]}"
        assert tuple(base64.b64decode(each["data"]) for each in await ask(url, *gets)) == file.parts
        assert (await ask(url, ("MSG.DELETE.letters.1", b"", {})))[0]["deleted"]
        while (await ask(url, gets[0]))[0].get("code") != "OBJECT_NOT_FOUND":
            pass  # the end of the hold is on its way to the other slot
