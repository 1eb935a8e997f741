"""`store.py ADDRESS` runs an S3 server until its input ends. Prints the environment of its clients as JSON."""

import json
import sys

from tests.support.s3 import s3_server

if __name__ == "__main__":
    with s3_server(sys.argv[1]) as environment:
        sys.stdout.write(f"{json.dumps(environment)}\n")
        sys.stdout.flush()
        sys.stdin.read()
