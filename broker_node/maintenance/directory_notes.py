"""The small files beside a store that a backup needs: those about its ACL and its archive."""

import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from broker_node.cluster.membership import archive_owner
from broker_node.storage.directory import make_directory
from mq9.common.files import access_notes

# The meta service has the ACL of a member, so the files from its time as a server are out of date.
OF_MEMBER: Final = (access_notes.DIGEST_FILE, *archive_owner.FILES)
OF_SERVER: Final = (access_notes.PATH_FILE, access_notes.LAST_FILE, access_notes.RESTORED_FILE)
# A directory can be on its way from a server to workers, or from there to a cluster.
ALL: Final = (*OF_SERVER, *OF_MEMBER, access_notes.CARRIED_FILE, access_notes.PENDING_FILE)


def copy_notes(directory: Path, folder: Path, names: Iterable[str]) -> None:
    """Copy those of the files that exist. They can contain hashes of passwords."""
    for name in names:
        if (directory / name).exists():
            make_directory(folder)
            (folder / name).touch(0o600)
            shutil.copyfile(directory / name, folder / name)
