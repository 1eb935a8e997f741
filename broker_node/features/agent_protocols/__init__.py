"""Agents of other protocols are in the registry and get tasks, and their clients call agents of mq9.

See docs/design/protocols.md#agent-protocols.
"""
