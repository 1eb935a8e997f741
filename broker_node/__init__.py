"""The broker: one process that stores mailboxes and serves NATS clients, alone or in a cluster."""

from mq9.common.process import grpc_engine

grpc_engine.set_up()
