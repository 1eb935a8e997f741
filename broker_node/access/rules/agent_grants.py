"""The grants for one agent, and for those who give it work.

They permit nothing in other mailboxes.
"""

from collections.abc import Iterable

from broker_node.access.rules.grants import Grant, parse_grant
from mq9.errors import error
from mq9.protocol.agent_names import address_of, clean_name, dead_letter_address, hashed_address


def agent_grants(
    who: str, agent: str, callers: Iterable[str], called: Iterable[str]
) -> list[Grant]:
    """Return the grants with which the user `who` runs an agent. Raises INVALID_REQUEST.

    The agent gets tasks from `callers`, and gives subtasks to `called`.
    """
    name, address = clean_name(agent), address_of(agent)
    if not name or not set(name).isdisjoint(" *>,"):
        reason = f"a grant cannot name the agent {name!r}: choose a name without spaces, commas, * and >, such as support-triage"
        raise error("INVALID_REQUEST", reason=reason)
    lines = [f"{who} may manage $agents.{name}", f"{who} may receive $agents"]
    lines += [
        f"{who} may send, receive, manage {each}"
        for each in (address, dead_letter_address(address))
    ]
    for sender, receiver in (
        *((each, name) for each in callers),
        *((who, each) for each in called),
    ):
        # An agent that has first started without a grant for its short address keeps the one with
        # the hash.
        lines += [f"{sender} may send {each(receiver)}" for each in (address_of, hashed_address)]
    return [parse_grant(line) for line in dict.fromkeys(lines)]
