"""Kafka clients: they read mailboxes and the audit log as topics. See docs/connect/kafka.md."""
