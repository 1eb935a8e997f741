"""Queues, exchanges and bindings (decision 0090). client.py asks the leaders of their slots, where the other files burst."""
