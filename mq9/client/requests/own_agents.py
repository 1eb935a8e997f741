"""Remembers the complete addresses of a client's agents, and forgets those that have ended.

A program uses the public address of an agent also after its end, for example to remove its mailbox.
So the client keeps the latest ended agents. For older ones, it derives the owner token from the
agent key again (agent_addresses.py). If that is impossible, it keeps the token until the mailbox is
removed.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from mq9.protocol.address import public_address
from mq9.protocol.agent_names import dead_letter_address

ENDED_AGENTS_MAX: Final = 1024


class _Agent(NamedTuple):
    name: str
    mailbox: str  # the complete address


@dataclass(slots=True)
class _Use:
    """Why the client needs the address of an agent."""

    instances: int = 0  # that run
    needs_token: bool = False  # The mailbox may exist, and the agent key does not give its token.


class OwnAgents:
    """Adds agents to `own_agents` and `own_mailboxes` of a client, and removes them."""

    def __init__(self, by_name: dict[str, str], by_address: dict[str, str]) -> None:
        self.ended_max = ENDED_AGENTS_MAX
        self.has_forgotten = False
        self._by_name = by_name
        self._by_address = by_address
        # By public address. Several agents can share a mailbox.
        self._uses: dict[str, dict[_Agent, _Use]] = {}
        self._ended: dict[_Agent, None] = {}  # those that may be forgotten, the oldest first

    def add(self, name: str, mailbox: str, *, is_derivable: bool) -> None:
        """Let the client use the mailbox of an agent and its dead letters by public address.

        `is_derivable` says that the client would find the token again with the agent key.
        """
        agent, address = _Agent(name, mailbox), public_address(mailbox)
        use = self._uses.setdefault(address, {}).setdefault(agent, _Use())
        use.needs_token = mailbox != address and not is_derivable
        self._ended.pop(agent, None)
        self._by_name[name] = mailbox
        for each in (mailbox, dead_letter_address(mailbox)):
            self._by_address[public_address(each)] = each

    def count_instance(self, name: str, mailbox: str, change: int) -> None:
        """An instance has started (1), has ended (-1), or has failed to start (0)."""
        agent = _Agent(name, mailbox)
        use = self._uses.get(public_address(mailbox), {}).get(agent)
        if use is not None:
            use.instances += change
            self._retire_if_unused(agent, use)

    def on_mailbox_removed(self, mail_address: str) -> None:
        """The owner token of this mailbox is of no more use, unless an agent still runs there."""
        address = public_address(mail_address)
        if address not in self._uses:
            # An agent's next start creates its dead letters again, with the same token.
            is_of_own_agent = address.removesuffix(".dead") in self._uses
            if not is_of_own_agent:
                self._by_address.pop(address, None)
            return
        for agent, use in list(self._uses[address].items()):
            use.needs_token = False
            self._retire_if_unused(agent, use)

    def _retire_if_unused(self, agent: _Agent, use: _Use) -> None:
        if use.instances or use.needs_token:
            self._ended.pop(agent, None)
            return
        self._ended[agent] = None
        while len(self._ended) > self.ended_max:
            self._forget(next(iter(self._ended)))

    def _forget(self, agent: _Agent) -> None:
        self.has_forgotten = True
        del self._ended[agent]
        if self._by_name.get(agent.name) == agent.mailbox:
            del self._by_name[agent.name]
        address = public_address(agent.mailbox)
        del self._uses[address][agent]
        if not self._uses[address]:
            del self._uses[address]
            self._by_address.pop(address, None)
            self._by_address.pop(dead_letter_address(address), None)
