"""What a node does if it finds corruption at its start.

One node of three or five moves its files aside and starts with an empty disk. admission.py keeps it
from voting until it has everything again. Any other node has no majority to get the data from, so
it refuses to start and leaves its files as they are.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from meta_service.disk import set_aside
from meta_service.integrity import corruption_error
from mq9.errors import Mq9Error

log = logging.getLogger(__name__)

PEERS_MIN: Final = 2  # fewer peers are no majority without this node


def open_or_repair[T](directory: Path, peers: int, open_node: Callable[[], T]) -> T:
    """Return the result of `open_node`. After corruption, set the files aside and call it again.

    `open_node` must release the directory if it fails. Raises DATA_DAMAGED if the node has too few
    `peers` to get its data back.
    """
    try:
        return open_node()
    except Mq9Error as failure:
        if failure.code != "DATA_DAMAGED":
            raise
        reason = f"{directory}: {failure.text.removeprefix('damaged data: ')}"
        if peers < PEERS_MIN:
            remedy = (
                "No other meta node can repair this one: restore a backup with `mq9 restore` "
                "(docs/reference/meta-nodes.md)"
            )
            raise corruption_error(f"{reason}. {remedy}") from failure
    folder = set_aside(directory)
    log.error(
        "damaged data: %s. The files are kept in %s; this node gets the data from the other nodes",
        reason,
        folder,
    )
    return open_node()
