"""Webhooks: a mailbox calls a URL when work waits for its agent. The call carries no message.

webhook_*.py   the handlers of the commands
webhooks.py    stores the webhooks, and decides when a mailbox calls
signature.py   secrets and signatures of Standard Webhooks
calls.py       the calls of all partitions: their limits, and round-robin by user
sender.py      the thread that makes them
"""
