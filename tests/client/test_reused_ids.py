"""The digest of an input, and a reused msg_id with files in the Python client."""

import io
import json
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.protocol.input_digest import input_digest
from tests.support.keys import make_keys
from tests.support.server import ServerProcess

VECTORS = Path(__file__).parents[2] / "sdk/conformance/vectors/inputs.json"


def test_digests_keep_their_form() -> None:
    for vector in json.loads(VECTORS.read_text()):
        headers, expected = vector["headers"], sha256(vector["hashed"].encode()).digest()
        kind, has_references = headers.pop("mq9-type", ""), bool(headers)
        for payload in vector["payloads"]:
            digest = input_digest(payload.encode(), kind, has_references=has_references)
            assert digest == expected, vector["name"]


@pytest.mark.parametrize(
    "payload",
    [b"[" * 100_000, b'["\xff"]', b'["\\ud800"]', b"[1" + b"0" * 5000 + b"]", b"[NaN]"],
    ids=range(5),
)
def test_unreadable_json_counts_as_bytes(payload: bytes) -> None:
    assert input_digest(payload) == sha256(payload).digest()


@pytest.mark.anyio
@pytest.mark.slow
@pytest.mark.parametrize("seal_for", [None, "planner"])
async def test_files_are_compared_by_their_content(
    shared_server: ServerProcess, tmp_path: Path, seal_for: str | None
) -> None:
    async with mq9.connect(shared_server.url, **make_keys(tmp_path).options("planner")) as client:
        box, large = await client.mailbox_create(ttl_s=600), client.objects.payload_max

        async def submit(msg_id: str, content: bytes) -> str:
            payloads: dict[str, Any] = {
                "small": io.BytesIO(content),
                "large": io.BytesIO(content * large),
                "field": {"scan": mq9.File(content)},
            }
            return (await client.submit(box, payloads[msg_id], msg_id=msg_id, seal_for=seal_for)).id

        for msg_id in ("small", "large", "field"):
            assert await submit(msg_id, b"a") == await submit(msg_id, b"a")
            with pytest.raises(mq9.RequestError, match="has another input"):
                await submit(msg_id, b"b")
