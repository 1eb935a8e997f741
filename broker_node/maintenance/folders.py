"""Creates and syncs folders of a data directory in the same way as the store."""

from broker_node.storage.directory import make_directory, sync_directory

__all__ = ["make_directory", "sync_directory"]
