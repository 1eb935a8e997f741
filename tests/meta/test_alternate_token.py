"""The API of a meta node during the rotation of its token."""

from pathlib import Path

import pytest

from meta_service.api.client import Access, MetaClient
from mq9.errors import Mq9Error
from tests.meta.cluster import DEADLINE_S, MetaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def test_api_accepts_both_tokens_and_no_other(tmp_path: Path) -> None:
    node = MetaCluster(tmp_path, 1, token="new", token_alternate="old\n")

    async def read_with(token: str) -> None:
        async with MetaClient(node.addresses, Access(token), deadline_s=DEADLINE_S) as client:
            await client.view()

    node.start()
    try:
        await read_with("new")
        await read_with("old")
        for token in ("other", ""):
            with pytest.raises(Mq9Error, match="the token is missing or wrong"):
                await read_with(token)
    finally:
        node.kill()
