"""Decides whether a restored node takes the members of its backup.

After `mq9 cluster meta`, the flags of a node do not name the members, so the backup must. But a
backup must also fit other nodes. So its members apply unless the flags name a node or an address
that the service never had.
"""

import logging
from pathlib import Path

from meta_service.members import describe
from meta_service.members_file import (
    MEMBERS_FILE,
    RESTORED_MEMBERS_FILE,
    StoredMembers,
    read_members_file,
    write_members,
)
from meta_service.settings import Member, MetaSettings, parse_members
from mq9.common.config.settings import WILDCARDS, is_local
from mq9.common.files.backups import check_no_backup
from mq9.common.net.address_book import is_ip_address

log = logging.getLogger(__name__)


def adopt_restored_members(settings: MetaSettings) -> None:
    """Store the members of the backup, if they fit the flags. Raises OSError or INVALID_REQUEST."""
    directory = Path(settings.data_dir)
    restored = read_members_file(directory, RESTORED_MEMBERS_FILE)
    if not restored.lists or (directory / MEMBERS_FILE).exists():
        return
    check_no_backup(directory)
    names = describe(*restored.lists)
    if _fits(restored, settings):
        write_members(directory, *restored)
        log.info(
            "the members are %s, as in the backup; for other members, stop all nodes and delete %s",
            names,
            directory / MEMBERS_FILE,
        )
    elif restored.roster is not None:
        log.warning("the backup has the members %s, but the flags name other nodes", names)


def _fits(restored: StoredMembers, settings: MetaSettings) -> bool:
    flag = parse_members(settings)
    if restored.roster is None:
        # The flags name the members, but with --join a node leads only members that it has stored.
        return settings.join and restored.lists == (frozenset(flag),)
    known = [*restored.roster.addresses.items(), *restored.roster.former]
    if settings.members:
        return all(member in known for member in flag.items())
    own = [address for name, address in known if name == settings.node]
    return any(settings.join or _may_listen_at(address, settings) for address in own)


def _may_listen_at(address: Member, settings: MetaSettings) -> bool:
    """Whether this can be the node at `address`. In doubt it is, so that it does not lead alone."""
    host = settings.raft_host
    if address.raft_port != settings.raft_port:
        return False
    if host in WILDCARDS:
        return True
    if is_ip_address(host) and is_ip_address(address.host):
        return host == address.host
    return is_local(host) == is_local(address.host)
