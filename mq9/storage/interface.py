"""Another name of broker_node/storage/interface.py, which programs use."""

from broker_node.storage.interface import *  # noqa: F403  # all its names
