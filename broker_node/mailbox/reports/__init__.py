"""Describes, lists and searches mailboxes, and reports their lag."""
