"""The web console in a real browser: what it shows is true, and it does what it has shown."""
