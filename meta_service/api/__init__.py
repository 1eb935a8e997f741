"""The client of the meta service (client.py), and pure functions of its view of the cluster.

Brokers, meta nodes and the command line share them. `v1` has the messages.
"""
