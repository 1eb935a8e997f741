"""Removes the names from a monitoring page, for a visitor who may not see those of tenants.

This names the texts that stay, so a new field is hidden until somebody lists it here. Numbers
always stay: probes and `mq9 check` need no login.
"""

import asyncio
from typing import Any, Final

from broker_node.monitor.pages import STEP_ROWS, Page
from mq9.monitor.queries import NAMES_HIDDEN
from mq9.protocol.address import HIDDEN

# These pages have only what the broker or its operator has chosen. /jsz names a stream only if its
# owner has asked for that.
PAGES_WITHOUT_NAMES: Final = frozenset(("/healthz", "/varz", "/historyz", "/jsz"))
# The fields whose texts no client chooses, with all that they contain.
_WITHOUT_NAMES: Final = frozenset((
    "broker", "brokers", "cluster", "leader", "missing", "other_clusters", "server_id",
    "server_name", "mq9_version", "error", "problem", "status",
    "id", "code", "kind", "type", "retention", "storage", "tls_cipher_suite", "tls_version",
    "idle", "last_activity", "now", "start", "uptime",
))  # fmt: skip


async def without_names(page: Page) -> Page:
    """Return the page with HIDDEN in place of each text that a client may have chosen."""
    shown: Page = {NAMES_HIDDEN: True}
    for field, value in page.items():
        if field in _WITHOUT_NAMES or not isinstance(value, list):
            shown |= _hidden({field: value})
            continue
        shown[field] = []
        for start in range(0, len(value), STEP_ROWS):
            shown[field] += _hidden(value[start : start + STEP_ROWS])
            await asyncio.sleep(0)  # A list can be long, so the clients of the broker must run.
    return shown


def _hidden(value: Any) -> Any:
    if isinstance(value, str):
        return value and HIDDEN
    if isinstance(value, dict):
        return {
            field: each if field in _WITHOUT_NAMES else _hidden(each)
            for field, each in value.items()
        }
    if isinstance(value, list | tuple):
        return list(map(_hidden, value))
    return value
