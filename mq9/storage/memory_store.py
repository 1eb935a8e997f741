"""Another name of broker_node/storage/memory_store.py, which programs use."""

from broker_node.storage.memory_store import *  # noqa: F403  # all its names
