"""Threads and event loops: the background thread, calls between loops, and support for gevent and eventlet."""
