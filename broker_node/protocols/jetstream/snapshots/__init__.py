"""`nats stream backup` and `nats stream restore`: one stream as an archive that its client keeps.

archive.py has the format, snapshot.py writes it, and restore.py reads it.
"""
