"""The meta service: it replicates with Raft the state on which a cluster must agree.

That state is the brokers, the slots with their in-sync sets, the configuration, and a copy of the
consumer offsets. docs/design/meta-service.md describes the design.

A command passes through service.py, engine.py and raft.py into the log (journal.py, disk.py). Once
it is committed, state.py applies its rule (rules.py), and watch_cache.py passes the change to the
brokers. duties.py proposes the commands that the leader needs by itself.
"""

from mq9.common.process import grpc_engine

grpc_engine.set_up()
