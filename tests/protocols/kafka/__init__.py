"""Kafka clients: the codec alone, and real clients against real brokers."""
