"""Tells whether an address leads to a broker of a local data directory, or to another server."""

import json
import os
import urllib.request
from http.client import HTTPException
from pathlib import Path
from typing import Final

from mq9.access.operator_key import monitor_of
from mq9.cli.common.other_ports import Endpoint
from mq9.common.config.settings import is_local

_PAGE_BYTES_MAX: Final = 1 << 20


def is_foreign(endpoint: Endpoint, root: Path, timeout_s: float) -> bool:
    """Return whether clients of this endpoint may reach another server than those of `root`."""
    try:
        info = endpoint.info(timeout_s)
    except ConnectionRefusedError:
        # A script can read the key before it starts its broker.
        return not is_local(endpoint.host)
    except OSError, ValueError, TypeError:
        return True
    ids = _running_ids(root)
    if ids:
        return info.get("server_id") not in [each for each in ids.values() if each]
    # Releases before 0.9 store no id.
    monitor = f"http://{endpoint.at(info.get('monitor_port', 0))}"
    return monitor not in map(monitor_of, _brokers_of(root))


def directory_at(monitor: str, root: Path, timeout_s: float) -> Path | None:
    """Return the directory of the broker of `root` that has this monitoring URL, if one has."""
    for directory in _brokers_of(root):
        if monitor_of(directory) == monitor:
            return directory
    # The URL can have another name of this machine, or lead through a proxy.
    running = {each: directory for directory, each in _running_ids(root).items() if each}
    if not running or not monitor.startswith(("http://", "https://")):
        return None
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(f"{monitor}/varz", timeout=timeout_s) as page:
            return running.get(json.loads(page.read(_PAGE_BYTES_MAX))["server_id"])
    except OSError, HTTPException, ValueError, KeyError, TypeError:
        return None


def _brokers_of(root: Path) -> list[Path]:
    """Return the directories of a server or a local cluster. `root` can be that of one worker."""
    cluster = root.parent if (root.parent / "cluster.json").exists() else root
    return [*sorted(cluster.glob("broker*")), root]


def _running_ids(root: Path) -> dict[Path, str]:
    """Return the id in each directory that stores one. That of a stopped broker is empty."""
    if os.name == "nt":
        return {}
    from mq9.access.local_servers import ID_FILE, running_id  # noqa: PLC0415  # needs a Unix system

    readable = (each for each in _brokers_of(root) if os.access(each / ID_FILE, os.R_OK))
    return {directory: running_id(directory) for directory in readable}
