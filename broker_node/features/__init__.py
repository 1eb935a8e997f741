"""One folder for each optional feature. The core imports none of them: see installed.py."""
