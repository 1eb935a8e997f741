"""Access control: who a client is (`identities`), and what it may do (`grants`).

This package decides, and knows no client connections. The broker passes it what a client sent, and
acts on the result.
"""
