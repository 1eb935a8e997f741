"""What a meta node waits for, and which command helps: for its log and `mq9 cluster status`.

The texts contain no counters, so that the log gets a line only when the situation changes.
"""

import logging
from collections.abc import Mapping
from typing import Final

from meta_service.members import describe, is_majority
from meta_service.members_file import MEMBERS_FILE
from meta_service.raft import RaftNode
from meta_service.settings import Member

_MANUAL: Final = "docs/reference/meta-nodes.md"
_FEWER_NODES: Final = (
    f"If you have restored a backup onto fewer nodes, stop all, delete {MEMBERS_FILE} in their "
    "directories, and name them in --members. "
)
ELECTION: Final = (
    f"waits for an election. If this lasts, most nodes may have lost their data ({_MANUAL})"
)
# Shorter waits are a part of planned work. An election after restarts can include the comparison of
# logs, which waits 10 s by default. With a leader, the service works while a node restarts.
WARNING_WITHOUT_LEADER_S: Final = 15.0
WARNING_WITH_LEADER_S: Final = 30.0


class WaitLog:
    """Logs a wait as a notice when two checks in a row find it, and as a warning when it lasts."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._text = ""
        self._since_s = 0.0
        self._logged_level = logging.NOTSET

    def check(self, text: str, now_s: float, *, has_leader: bool) -> None:
        """Record the present `waiting_text`."""
        if text != self._text or not text:
            self._text, self._since_s, self._logged_level = text, now_s, logging.NOTSET
            return
        patience_s = WARNING_WITH_LEADER_S if has_leader else WARNING_WITHOUT_LEADER_S
        has_lasted = now_s - self._since_s >= patience_s
        if text == ELECTION and not has_lasted:
            return  # It needs no command, and its text would alarm the reader.
        level = logging.WARNING if has_lasted else logging.INFO
        if level > self._logged_level:
            self._logged_level = level
            self._log.log(level, "this node %s", text)


def waiting_text(raft: RaftNode, addresses: Mapping[str, Member]) -> str:
    """Return a sentence that follows the name of the node; empty if it waits for nothing."""
    if text := token_text(raft):
        return text
    if raft.is_leader:
        return _text_of_leader(raft, addresses)
    if not raft.is_leader_alive:
        return _text_without_leader(raft)
    if raft.admission.is_pending:
        return f"catches up with {raft.leader}, and does not vote yet. No command is needed"
    return ""


def token_text(raft: RaftNode) -> str:
    """Return the sentence for a node whose token separates it from the majority; else nothing."""
    members, others = raft.members, raft.peers_with_another_token
    alike = {members.node, *raft.connected} - others
    if not others or is_majority(alike, members.voters):
        return ""
    return (
        f"does not accept the cluster token of {describe(others)}, so it may reject the brokers. "
        "Start it with their MQ9_META_TOKEN, and change a token only with an alternate "
        "(docs/run/secrets.md)"
    )


def _text_of_leader(raft: RaftNode, addresses: Mapping[str, Member]) -> str:
    members = raft.members
    wanted = members.configured
    absent = wanted - {members.node, *raft.connected}
    if members.roster is None and wanted not in members.lists:
        return (
            f"waits until most of {describe(*members.lists)} have the --members "
            f"{describe(wanted)}. Restart them with this list, or use `mq9 cluster meta`"
        )
    if new := sorted(absent - members.voters):
        places = ", ".join(f"{name} at {addresses.get(name)}" for name in new)
        return (
            f"waits for {places}. Start each new node with `mq9 meta --node NAME --join`, an empty "
            "directory and the secrets of the cluster, or run `mq9 cluster meta cancel`"
        )
    if members.lists != (wanted,):
        behind = wanted - raft.running_nodes()
        return (
            f"changes the members to {describe(wanted)}, and waits until "
            f"{describe(behind or wanted)} can vote. If this lasts, see their logs, "
            "or run `mq9 cluster meta cancel`"
        )
    if absent:
        return (
            f"waits for {describe(absent)}. Start each missing node, with --join if it has lost "
            "its disk. If its machine is gone, run `mq9 cluster meta replace NAME NEW=HOST`"
        )
    return ""


def _text_without_leader(raft: RaftNode) -> str:
    members = raft.members
    others = members.voters - {members.node}
    absent = others.difference(raft.connected)
    add = f"`mq9 cluster meta add {members.node}=HOST`"
    if members.node not in members.configured:
        return (
            "was removed. Once `mq9 cluster status` does not list it, stop it and delete its "
            f"directory. To make it a member again, run {add}"
        )
    if members.was_alone:
        return (
            f"was the only node, and waits until {describe(others)} run with empty directories "
            "and the same --members. To serve meanwhile, start it with its earlier --members, "
            "and use `mq9 cluster meta add`"
        )
    if raft.admission.may_found and raft.admission.is_pending and absent:
        return (
            f"has no data, and waits for {describe(absent)}. A new cluster needs all its nodes, "
            f"with the same --members. To join a cluster that exists, run {add}"
        )
    if raft.admission.is_pending or not raft.may_lead:
        return (
            f"waits until a leader contacts it. If it is not a member yet, run {add}. If it is "
            f"one, most of the other members must run with their data ({_MANUAL})"
        )
    if absent:
        # Only a roster overrides the flags, also when it comes from a backup.
        restore_advice = _FEWER_NODES if members.roster is not None else ""
        return (
            f"has no leader, and waits for {describe(absent)}. Start them. If they run, check the "
            "network, and whether `mq9 cluster status` still lists this node. "
            f"{restore_advice}If most nodes are lost, see {_MANUAL}"
        )
    return ELECTION
