"""The rules of replay, as a state machine without IO. Start at machine.py; docs/design/replay.md has the reasons."""
