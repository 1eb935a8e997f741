"""Copies --access-file to a cluster, and refuses a start with a file that has changed since.

Commands change the cluster's ACL afterwards, so a file that differs from it proves nothing. The
data directory therefore has a digest of the file as the cluster got it. Without one, as on a new
disk, the present file counts as copied. See docs/design/deployment.md#protected-data.
"""

import hashlib
import logging
import shlex
from contextlib import suppress
from pathlib import Path

from broker_node.access.rules.policy import Policy
from broker_node.cluster.membership import first_broker, protection, server_data
from broker_node.storage.directory import make_directory
from meta_service.api.client import MetaClient
from mq9.common.config.settings import Settings
from mq9.common.files.access_notes import DIGEST_FILE, PENDING_FILE
from mq9.common.files.text_files import read_text
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.access")


async def offer_users(settings: Settings, client: MetaClient) -> str:
    """Give the ACL in --access-file to a cluster that has none. Return a warning, or "".

    Raises INVALID_REQUEST if the file has changed since it was copied.
    """
    directory, path = Path(settings.data_dir), settings.access_file
    stored = await _apply_pending(directory, client)
    copied = _read_digest(directory)
    if not path:
        if not copied:  # A later start with another file must not be ignored either.
            _note_copy(settings, stored)
        return ""
    document = server_data.read_users(path)
    if not (stored or document):
        protection.require_credentials(settings, path)
    elif not stored:
        Policy(document)  # This raises an error for a wrong line.
        await first_broker.set_users(client, document, "")
    elif not Path(path).exists():  # noqa: ASYNC240  # nothing else runs yet
        return f"{path} is missing, and the cluster keeps the ACL that it stores"
    elif document != stored and copied not in ("", _digest(document)):
        raise _refusal(settings, document)
    _note_copy(settings, document)
    if stored in ("", document):
        return ""
    return (
        f"the cluster keeps the ACL that it stores, which differs from {path}: "
        f"use `mq9 user` and `mq9 grant`, or replace it with `{_command(settings)}`"
    )


def notice_applied(settings: Settings, stored: str) -> None:
    """Count --access-file as copied if it is the ACL that a running cluster has just got."""
    with suppress(Mq9Error):
        if stored and server_data.read_users(settings.access_file) == stored:
            _note_copy(settings, stored)


async def replace_acl(client: MetaClient, document: str) -> None:
    """Replace the ACL of a cluster, whatever it is."""
    stored = (await first_broker.current_view(client)).config.access
    if stored != document:
        await first_broker.set_users(client, document, stored)


def write_digest(directory: Path, document: str) -> None:
    """Record that the cluster has got this content of --access-file. Raises STORAGE_FAILED."""
    if _read_digest(directory) != _digest(document):
        make_directory(directory)
        server_data.write_file(directory / DIGEST_FILE, _digest(document))


async def _apply_pending(directory: Path, client: MetaClient) -> str:
    """Apply what `mq9 cluster access` has left for this start. Return the cluster's ACL."""
    pending = directory / PENDING_FILE
    if pending.exists():
        document = read_text(pending)
        await replace_acl(client, document)
        write_digest(directory, document)
        pending.unlink()
    return (await first_broker.current_view(client)).config.access


def _note_copy(settings: Settings, document: str) -> None:
    if not settings.uses_disk:
        return
    try:
        write_digest(Path(settings.data_dir), document)
    except Mq9Error as failure:  # A broker with a full disk must start.
        log.warning("the next start may misjudge --access-file: %s", failure.text)


def _digest(document: str) -> str:
    return hashlib.sha256(document.encode()).hexdigest()


def _read_digest(directory: Path) -> str:
    path = directory / DIGEST_FILE
    return read_text(path).strip() if path.exists() else ""


def _command(settings: Settings) -> str:
    """Return the command that gives --access-file to this cluster."""
    is_local = Path(settings.data_dir, server_data.PROCESSES_FILE).exists()
    cluster = ("--data-dir", settings.data_dir) if is_local else ("--meta", settings.meta)
    return shlex.join(("mq9", "cluster", "access", settings.access_file, *cluster))


def _refusal(settings: Settings, document: str) -> Mq9Error:
    remedy = (
        f"To apply the file, run `{_command(settings)}`, "
        "which also undoes the changes of `mq9 user` and `mq9 grant`"
    )
    if not document:
        remedy = "The file is empty, which would end access control: put an ACL into it"
    reason = (
        f"{settings.access_file} has changed since its ACL was copied, and the brokers use the "
        f"copy. {remedy}. To keep the stored ACL, undo the change, or start without --access-file"
    )
    return error("INVALID_REQUEST", reason=reason)
