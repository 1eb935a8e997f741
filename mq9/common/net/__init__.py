"""Addresses, certificates and secrets of connections, and calls to outside services."""
