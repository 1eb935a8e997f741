"""Programs of earlier releases. Each runs with the edition of its release, and 0.9 with none.

Their expected results never change: a failure here means that a program of a user breaks.
"""
