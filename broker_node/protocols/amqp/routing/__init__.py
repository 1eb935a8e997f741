"""Queues, exchanges and bindings. client.py asks the leaders of their slots, where the other files run.

See docs/design/protocols.md#amqp.
"""
