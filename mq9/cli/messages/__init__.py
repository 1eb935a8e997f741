"""The commands that send, read, acknowledge and schedule messages."""
