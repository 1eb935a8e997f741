"""Adds earlier messages of a conversation to a new one."""
