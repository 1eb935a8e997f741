"""The content policy: what a message contains, and what the access document does with it.

See docs/run/security.md.
"""
