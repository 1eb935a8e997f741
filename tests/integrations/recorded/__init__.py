"""Recorded HTTP clients and tools."""
