"""Bytes on disk: an ordered key-value store with atomic, durable batches, and the layout of its keys and
values."""
