# A new release of a framework can send requests that the broker does not serve.
name: Kafka quick starts

on:
  schedule:
    - cron: "47 4 * * 1"  # each Monday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick-starts:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Run the quick starts of Quix Streams and FastStream
        run: make long PART=protocols STRICT_SKIPS=1 ARGS=tests/protocols/kafka/test_quick_starts.py
