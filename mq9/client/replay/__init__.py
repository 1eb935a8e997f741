"""The rules of replay, as a state machine without IO. Start at machine.py; docs/decisions/0094 has the reasons."""
