"""Another name of broker_node/storage/lmdb_store.py, which programs use."""

from broker_node.storage.lmdb_store import *  # noqa: F403  # all its names
