"""Definitions that all programs agree on: settings, limits, ports and feature levels."""
