"""Refuses a start that would serve protected data without its users and its content policy.

A single server has its ACL in a file that only a setting names. So the data directory remembers
this file (mq9/common/files/access_notes.py). A cluster stores its ACL itself: see copied_acl.py.
"""

import logging
from pathlib import Path

from broker_node.access.rules.policy import Policy
from broker_node.cluster.membership import server_data
from mq9.common.config.settings import Settings
from mq9.common.files.access_notes import LAST_FILE, has_content, noted_file, way_out
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.access")


def check_start(directory: Path, access_file: str) -> None:
    """Raise INVALID_REQUEST if a server with this --access-file would lose the data's ACL."""
    if access_file and has_content(Path(access_file)):
        return
    noted = noted_file(directory)
    if noted is None:
        return
    if not access_file:
        problem = "--access-file is not set"
    elif _has_had_lines(directory, noted):
        problem = f"{access_file} is missing or empty"
    else:
        return
    reason = f"the data in {directory} is protected by the ACL in {noted}, but {problem}"
    raise error("INVALID_REQUEST", reason=f"{reason}. {way_out(directory)}")


def _has_had_lines(directory: Path, noted: Path) -> bool:
    """Whether the ACL had content. A server creates its file only with the first change."""
    last = directory / LAST_FILE
    return has_content(last if last.exists() else noted)


def keep_copy(directory: Path, document: str) -> None:
    """Store the ACL that a single server uses, unless the copy is up to date."""
    path = directory / LAST_FILE
    try:
        if not path.exists() or path.read_bytes() != document.encode():
            server_data.write_file(path, document)
    except (Mq9Error, OSError) as failure:  # A server with a full disk must run.
        log.warning("backups lack the present ACL, because %s is not written: %s", path, failure)


def users_for_cluster(directory: Path, settings: Settings) -> str:
    """Return the ACL that a cluster gets with the data of a server; empty if there is none.

    Raises INVALID_REQUEST if the data would lose its protection, and for a wrong line, because of
    which the brokers would ignore the whole ACL.
    """
    users = server_data.users_of(directory, settings.access_file)
    Policy(users)
    noted = noted_file(directory)
    if noted is not None and not users:
        path = settings.access_file or str(noted)
        check_start(directory, path)
        require_credentials(settings, path)
    return users


def require_credentials(settings: Settings, path: str) -> None:
    """Raise INVALID_REQUEST if only the empty ACL in `path` keeps strangers out.

    On a single server, it permits nothing. In a cluster, it turns access control off.
    """
    if not (settings.password or settings.token or settings.oauth_issuer):
        reason = f"{path} is empty, and the brokers would accept everybody: set MQ9_TOKEN"
        raise error("INVALID_REQUEST", reason=reason)
