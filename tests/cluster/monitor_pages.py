"""Reads the monitoring pages and the metrics of real brokers and meta nodes."""

import asyncio
import json
import urllib.error
import urllib.request
from typing import Any

from tests.meta.cluster import until
from tests.support.server import ServerProcess

IN_SYNC = "/healthz?in-sync=true"


def page(broker: ServerProcess, path: str) -> tuple[int, dict[str, Any]]:
    """The HTTP status and the JSON of a monitoring page."""
    try:
        with urllib.request.urlopen(broker.monitor_url + path, timeout=10) as reply:  # noqa: S310  # http on this machine
            return reply.status, json.load(reply)
    except urllib.error.HTTPError as failure:
        with failure:
            return failure.code, json.load(failure)


def metrics(broker: ServerProcess) -> dict[str, float]:
    """The values of the metrics without labels."""
    with urllib.request.urlopen(broker.monitor_url + "/metrics", timeout=10) as reply:  # noqa: S310  # http on this machine
        lines = [
            line.split() for line in reply.read().decode().splitlines() if not line.startswith("#")
        ]
    return {name: float(value) for name, value in lines if "{" not in name}


def cluster(broker: ServerProcess) -> dict[str, Any]:
    """The section `cluster` of /varz."""
    cluster_page: dict[str, Any] = page(broker, "/varz")[1]["cluster"]
    return cluster_page


async def get(port: int, path: str) -> tuple[int, dict[str, Any]]:
    """The HTTP status and the JSON of a page. The status is 0 while the port is closed."""

    def read() -> tuple[int, dict[str, Any]]:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as reply:
                return reply.status, json.load(reply)
        except urllib.error.HTTPError as failure:
            with failure:
                return failure.code, json.load(failure)
        except OSError:
            return 0, {}

    return await asyncio.to_thread(read)


async def wait_for(port: int, path: str, status: int, text: str = "") -> None:
    """Wait until a page has this status, and `text` in its error."""

    async def is_shown() -> bool:
        found, page = await get(port, path)
        return found == status and text in page.get("error", "")

    await until(f"status {status} of {path} with {text!r}", is_shown, 60)
