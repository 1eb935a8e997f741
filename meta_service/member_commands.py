"""Decides what a `mq9 cluster meta` command changes in the roster, or why it is refused.

A command describes a result, not a step. So a repeated command changes nothing, and only reports
how far the change is. members.py carries the change out.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from meta_service.comparison import Position
from meta_service.members import Members, describe, is_majority
from meta_service.members_file import Names
from meta_service.roster import Roster
from meta_service.settings import Member, check_addresses_differ
from mq9.common.config import limits
from mq9.common.config.settings import is_local
from mq9.errors import Mq9Error, error


@dataclass(frozen=True, slots=True)
class MemberCommand:
    """A name in both `add` and `remove` gets a new address. `cancel` keeps the present members."""

    add: Mapping[str, Member] = field(default_factory=dict)
    remove: Names = frozenset()
    cancel: bool = False
    awaited: Names = frozenset()  # the change is complete only when these nodes run


def plan_roster(
    command: MemberCommand,
    members: Members,
    addresses: Mapping[str, Member],
    running: Names,
    version: Position,
) -> Roster | None:
    """Return the roster after the command, or None if it is the present one.

    `addresses` are those that the leader knows, and `running` the nodes whose acknowledgements
    count, with the leader. Raises INVALID_REQUEST with the reason for a refusal.
    """
    stored = members.roster or Roster(wanted=members.lists[-1])
    roster = Roster(stored.version, stored.wanted, dict(addresses), stored.former)
    kept = members.lists[-1] if command.cancel else roster.wanted - command.remove
    wanted = kept.union(command.add)
    moved = {name for name, new in command.add.items() if addresses.get(name, new) != new}
    _check_names_are_known(command, roster, members)
    if wanted == roster.wanted and not moved:
        return None

    if len(members.lists) > 1:
        raise _refusal(f"the change to {describe(roster.wanted)} is about to end; try again")
    (present,) = members.lists
    for name in sorted(moved & present):
        _check_move(name, addresses[name], command, present, running)
    _check_majority(wanted, present, running)
    known = {**addresses, **command.add}
    _check_addresses(wanted, present, known)
    needed = {name: known[name] for name in present | wanted if name in known}
    return roster.revised(version, wanted, needed)


def _check_names_are_known(command: MemberCommand, roster: Roster, members: Members) -> None:
    """Refuse the removal of an unknown name.

    A name that was removed earlier is accepted, because it indicates a repeated command.
    """
    known = roster.wanted.union(*members.lists, (name for name, _ in roster.former))
    if unknown := command.remove - known:
        raise _refusal(
            f"there is no meta node {describe(unknown)}; the members are {describe(*members.lists)}"
        )


def _check_move(
    name: str, address: Member, command: MemberCommand, present: Names, running: Names
) -> None:
    """Refuse a new address for a member, unless the member is stopped and being replaced.

    Two processes must never act as one member.
    """
    if name not in command.remove:
        if present == {name}:
            return  # the sole node learns at which address the new ones reach it
        raise _refusal(
            f"{name} is a member already, at {address}. "
            "Choose another name, or use `mq9 cluster meta replace`"
        )
    if name in running:
        raise _refusal(
            f"{name} is running at {address}. Stop it first, or give the new node another name"
        )


def _check_majority(wanted: Names, present: Names, running: Names) -> None:
    """Refuse wanted members that are too few or too many, or would have no running majority.

    New nodes count as running here, because the change waits until they have caught up.
    """
    if not wanted:
        raise _refusal("the last meta node cannot be removed")
    if len(wanted) > limits.META_MEMBERS_MAX:
        raise _refusal(f"a meta service has at most {limits.META_MEMBERS_MAX} nodes")
    missing = (wanted & present) - running
    if not is_majority(wanted - missing, wanted):
        raise _refusal(
            f"the members {describe(wanted)} would have no majority, because these are down or "
            f"have not caught up: {describe(missing)}. Start them, or remove or replace them first"
        )


def _check_addresses(wanted: Names, present: Names, known: Mapping[str, Member]) -> None:
    """Refuse the change unless every node can dial every other one."""
    for name in sorted(wanted | (present if len(present) == 1 else frozenset())):
        if name not in known or not known[name].can_be_dialled:
            raise _refusal(
                f"the other nodes need the address of {name}: "
                f"add {name}=HOST[:RAFT_PORT[:API_PORT]] to `mq9 cluster meta add`"
            )
    for name in sorted(wanted - present):
        is_name_too_long = len(name) > limits.META_NODE_NAME_CHARS_MAX
        if is_name_too_long or len(known[name].host) > limits.META_NODE_HOST_CHARS_MAX:
            raise _refusal(
                f"{name}: a name has at most {limits.META_NODE_NAME_CHARS_MAX} characters, "
                f"and a host {limits.META_NODE_HOST_CHARS_MAX}"
            )
    nodes = {name: known[name] for name in sorted(present | wanted) if name in known}
    check_addresses_differ(nodes)
    local = frozenset(name for name, address in nodes.items() if is_local(address.host))
    if local and local != nodes.keys():
        raise _refusal(
            f"nodes on other machines cannot reach {describe(local)} on localhost. "
            "Check the addresses in the command, and --host, --raft-host and --members"
        )


def _refusal(reason: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=reason)
