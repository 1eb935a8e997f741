"""Fails if the revision to which `helm rollback` returns cannot serve the present data. Its own hook runs this in its image.

A rollback also repairs a release that is down. So only a reply of a broker can stop it.
"""

from __future__ import annotations

import argparse
import json
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any, Final

from mq9.features import FEATURE_LEVEL

TIMEOUT_S: Final = 5
RESTORE: Final = "restore a backup into a new release"


def page_at(address: str, port: int) -> Any:
    """The page /varz. None if the broker does not reply."""
    with (
        suppress(OSError, HTTPException, ValueError),
        closing(HTTPConnection(address, port, timeout=TIMEOUT_S)) as connection,
    ):
        connection.request("GET", "/varz")
        return json.load(connection.getresponse())
    return None


def pages_of(service: str, port: int) -> list[Any]:
    """The pages of the brokers behind a headless Service."""
    try:
        addresses = {
            str(found[4][0]) for found in socket.getaddrinfo(service, port, type=socket.SOCK_STREAM)
        }
    except OSError:
        return []
    with ThreadPoolExecutor() as threads:
        return [
            page for page in threads.map(lambda address: page_at(address, port), addresses) if page
        ]


def obstacles(pages: list[Any], stateful_set: str, kept: int) -> Iterator[str]:
    """Why the rollback would stop the service. `kept` is the number of brokers afterwards, or 0 for a single server."""
    level = max((page.get("mq9_feature_level", 0) for page in pages), default=0)
    if level > FEATURE_LEVEL:
        yield f"A newer release has written the data, so the image of this revision would reject it: {RESTORE}."
    staying = {f"{stateful_set}-{number}" for number in range(kept)}
    members = [page["cluster"] for page in pages if "cluster" in page]
    storing = {
        member["node"] for member in members if member["slots_led"] or member["slots_followed"]
    }
    # workers have other names
    leaving = sorted(name for name in storing - staying if name.startswith(f"{stateful_set}-"))
    if leaving and not kept:
        yield f"This release has become a cluster, and mode=single cannot read its data: {RESTORE}."
    elif leaving:
        remedy = f"Drain them first. If too few brokers would remain for that, {RESTORE}"
        yield f"This revision lacks brokers that store slots: {', '.join(leaving)}. {remedy}."


def main() -> None:
    """Exit with the reasons and the remedy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("helm", help="the command that rolls this release back")
    parser.add_argument("--service", required=True, help="the headless Service of the brokers")
    parser.add_argument("--port", type=int, default=8222)
    parser.add_argument("--stateful-set", required=True)
    parser.add_argument(
        "--kept",
        type=int,
        required=True,
        help="the number of brokers of this revision; 0 for a single server",
    )
    options = parser.parse_args()
    if reasons := list(
        obstacles(pages_of(options.service, options.port), options.stateful_set, options.kept)
    ):
        pending = "Nothing was changed. If Helm keeps the status pending-rollback, it accepts no upgrade. To end this status, run"
        command = (
            f"    {options.helm} REVISION    # the revision that `helm history` shows as deployed"
        )
        sys.exit("\n".join([*reasons, pending, command]))


if __name__ == "__main__":
    main()
