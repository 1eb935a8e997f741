"""Durable files, and the text and JSON that come from outside."""
