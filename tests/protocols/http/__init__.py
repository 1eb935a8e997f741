"""HTTP clients against real brokers."""
