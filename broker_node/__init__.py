"""The broker: one process that stores mailboxes and serves NATS clients, alone or in a cluster."""

from mq9 import grpc_engine
from mq9.module_aliases import install_aliases

grpc_engine.set_up()

__getattr__ = install_aliases(__name__)
