"""Queues, exchanges and bindings, without frames."""
