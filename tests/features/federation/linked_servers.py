"""Settings for two real servers with a link, and functions that wait for its effects."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import mq9
from broker_node.access.rules.identities import new_api_key
from tests.meta.cluster import until

TOKEN: Final = "token-of-the-operator"
KEY, USER_LINE = new_api_key("us")
DOCUMENT: Final = f"{USER_LINE}\nus may send >\nus may receive $agents\n"
PATIENCE_S: Final = 120


def eu_settings(directory: Path, document: str = DOCUMENT) -> dict[str, Any]:
    """The settings of `eu`, a single server that accepts the link."""
    (directory / "access").write_text(document)
    return {
        "cluster_name": "eu",
        "peers": "us",
        "token": TOKEN,
        "access_file": str(directory / "access"),
        "embedding": "none",
    }


def us_settings(url: str) -> dict[str, Any]:
    """The settings of `us`, which dials `eu` at this URL."""
    return {
        "cluster_name": "us",
        "peers": f"eu={url}",
        "peer_key": KEY,
        "token": TOKEN,
        "embedding": "none",
    }


async def status_when(
    client: mq9.Client, is_reached: Callable[[dict[str, Any]], object]
) -> dict[str, Any]:
    """Wait until the status of the peer fulfils a condition, and return it."""

    async def probe() -> dict[str, Any] | None:
        status: dict[str, Any] = (await client.command("PEER.STATUS", fields={}))["peers"][0]
        return status if is_reached(status) else None

    return await until("the status of the peer", probe, PATIENCE_S)


async def next_message(client: mq9.Client, address: str) -> mq9.Message:
    async def probe() -> mq9.Message | None:
        return next(
            iter(await client.fetch(address, group_name="test", deliver="earliest", num_msgs=1)),
            None,
        )

    return await until(f"a message in {address}", probe, PATIENCE_S)
