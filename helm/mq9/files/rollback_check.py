"""Fails if the revision to which `helm rollback` returns cannot serve the present data. Its own hook runs this in its image.

A rollback also repairs a release that is down. So only a reply of a node can stop it.
"""

import argparse
import json
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any, Final

from mq9.common.config.features import FEATURE_LEVEL

TIMEOUT_S: Final = 5
RESTORE: Final = "restore a backup into a new release"


def page_at(address: str, port: int, path: str) -> Any:
    """A monitoring page. None if the node does not reply."""
    with (
        suppress(OSError, HTTPException, ValueError),
        closing(HTTPConnection(address, port, timeout=TIMEOUT_S)) as connection,
    ):
        connection.request("GET", path)
        return json.load(connection.getresponse())
    return None


def pages_of(service: str, port: int, path: str) -> list[Any]:
    """The pages of the nodes behind a headless Service."""
    try:
        addresses = {
            str(found[4][0]) for found in socket.getaddrinfo(service, port, type=socket.SOCK_STREAM)
        }
    except OSError:
        return []
    with ThreadPoolExecutor() as threads:
        pages = threads.map(lambda address: page_at(address, port, path), addresses)
        return [page for page in pages if page]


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


def meta_obstacles(pages: list[Any], metas: int) -> Iterator[str]:
    """A rollback changes the number of pods, but not the members of the meta service."""
    members = max((len(page.get("roster", ())) for page in pages), default=0)
    if members and members != metas:
        yield (
            f"The meta service has {members} members, and this revision has {metas}. "
            f"Upgrade with meta.replicas={metas} first."
        )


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
    parser.add_argument("--meta-service", help="the headless Service of the meta nodes")
    parser.add_argument("--meta-port", type=int, default=8322)
    parser.add_argument("--metas", type=int, help="the number of meta nodes of this revision")
    options = parser.parse_args()
    brokers = pages_of(options.service, options.port, "/varz")
    reasons = list(obstacles(brokers, options.stateful_set, options.kept))
    if options.meta_service:
        metas = pages_of(options.meta_service, options.meta_port, "/raftz")
        reasons += meta_obstacles(metas, options.metas)
    if reasons:
        pending = "Nothing was changed. If Helm keeps the status pending-rollback, it accepts no upgrade. To end this status, run"
        command = (
            f"    {options.helm} REVISION    # the revision that `helm history` shows as deployed"
        )
        sys.exit("\n".join([*reasons, pending, command]))


if __name__ == "__main__":
    main()
