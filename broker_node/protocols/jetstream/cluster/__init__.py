"""What brokers tell each other about streams and consumers."""
