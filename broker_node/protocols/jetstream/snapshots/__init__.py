"""`nats stream backup` and `nats stream restore`: one stream as an archive that its client keeps.

See docs/design/jetstream.md#requests.
"""
