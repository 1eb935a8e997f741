"""The HTTP calls of webhooks. `broker_node/features/webhooks/webhooks.py` decides when a mailbox calls.

signature.py   secrets and signatures of Standard Webhooks
calls.py       the calls of all partitions: their limits, and the turns of their users
sender.py      the thread that makes them
"""
