"""The A2A interface of the published SDK, on top of `mq9.integrations.a2a`. Needs the extra `a2a`.

agent.py       Mq9A2AAgent: its mailbox, its registration, and its requests to other agents
client.py      Mq9A2AClient, the same for a program that only sends
dispatcher.py  passes the messages of a mailbox to the handler
wire.py        requests and reply events as messages
"""

from importlib.util import find_spec

from mq9.common.base.extras import install_command

if find_spec("a2a") is None:
    raise ModuleNotFoundError(f"mq9.a2a needs the A2A SDK: `{install_command('a2a')}`", name="a2a")

from mq9.a2a.agent import Mq9A2AAgent

__all__ = ["Mq9A2AAgent"]
