"""Streams: their configuration, messages, subjects and copies."""
