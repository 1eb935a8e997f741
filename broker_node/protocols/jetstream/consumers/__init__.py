"""Consumers of streams: what they deliver, and to whom."""
