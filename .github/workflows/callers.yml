# Popular callers of A2A and MCP change often, and each reads the replies in its own way.
name: Real callers

on:
  schedule:
    - cron: "47 4 * * 1"  # each Monday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  callers:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - name: Install the newest callers, and run them
        run: make long PART=adapters ARGS=tests/integrations/a2a/test_real_callers.py STRICT_SKIPS=1
