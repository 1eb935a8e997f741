"""One folder for each protocol besides NATS. The core imports none of them: see installed.py."""
