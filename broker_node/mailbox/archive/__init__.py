"""Packs old messages into blocks, and uploads them."""
