"""The broker: one process that stores mailboxes and serves NATS clients, alone or in a cluster."""

from mq9.common.base.module_aliases import install_aliases
from mq9.common.process import grpc_engine

grpc_engine.set_up()

__getattr__ = install_aliases(__name__)
