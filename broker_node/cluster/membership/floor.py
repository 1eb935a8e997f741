"""Keeps this broker out of a cluster in which too old a release runs.

See docs/design/meta-service.md#the-floor.
"""

from pathlib import Path

from broker_node.cluster.membership.first_broker import current_view
from broker_node.storage.format import read_format
from meta_service.api.client import MetaClient
from meta_service.api.floor import floor_text, older_brokers, older_meta_nodes
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import FLOOR
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE


async def check_floor(client: MetaClient, view: meta.Delta, node: str) -> None:
    """Raise UNAVAILABLE while the broker `node` must not register.

    `client` must have just read `view`, so that it knows the leader. The broker should try again:
    after a crash or a restore, the sessions of the stopped brokers last for some seconds.
    """
    level = view.config.feature_level
    if level >= FLOOR:
        return
    meta_nodes = older_meta_nodes(await client.status(client.leader))
    # The registration replaces this broker's own session.
    brokers = [name for name in older_brokers(view.brokers) if name != node]
    if reason := floor_text(level, meta_nodes, brokers):
        raise error("UNAVAILABLE", reason=reason)


async def check_before_marking(client: MetaClient, settings: Settings) -> None:
    """Call `check_floor` before the store opens, after which older releases reject the directory.

    A store that has the mark may open while the meta service is still starting.
    """
    if not _is_marked(Path(settings.data_dir)):
        await check_floor(client, await current_view(client), settings.node_id)


def _is_marked(directory: Path) -> bool:
    try:
        return read_format(directory / DATA_FILE).level > FLOOR
    except Mq9Error, OSError:  # There is no data yet, or the store will find it damaged.
        return False
