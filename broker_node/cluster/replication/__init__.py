"""Replicated shards: leader, follower, and the log between them. Knows rows, never commands."""
