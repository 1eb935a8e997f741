"""Test tools for users of mq9 and for mq9 itself.

simulate, simulate_crashes     run one function without a broker, with only the client's packages
server.py, fixtures.py         a real server in this process, whose clock the test moves
broker.py, clock.py            a real broker without sockets
"""

from mq9.testing.crashes import CrashReport, Repeat, simulate_crashes, simulate_crashes_sync
from mq9.testing.outcome import Outcome
from mq9.testing.script import NO_AGENT, After, AnswerBy, InOrder, ScriptError
from mq9.testing.simulation import simulate, simulate_sync

__all__ = [
    "NO_AGENT",
    "After",
    "AnswerBy",
    "CrashReport",
    "InOrder",
    "Outcome",
    "Repeat",
    "ScriptError",
    "simulate",
    "simulate_crashes",
    "simulate_crashes_sync",
    "simulate_sync",
]
