"""Federation: mailboxes and agents of other clusters. `federation.py` lists the parts.

See docs/design/federation.md.
"""
