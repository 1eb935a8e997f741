"""Time, backoff and fair shares; the extras and earlier module paths of the package."""
