"""`mq9 verify`: checks a backup or the data directory of a stopped server. Changes nothing."""

from pathlib import Path

# If the packages of the server are missing, this import fails before any result is printed.
import broker_node.storage.lmdb_store  # noqa: F401
from broker_node.maintenance.verify_backup import verify_backups
from broker_node.storage.verify import VerificationReport, verify_directory


def verify_any(directory: Path) -> VerificationReport:
    """Verify the backups in a directory, or else its store. Raises STORAGE_FAILED."""
    return verify_backups(directory) or verify_directory(directory)
