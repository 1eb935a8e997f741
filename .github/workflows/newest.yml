# The adapters use private parts of some frameworks, so a new release of one can break them.
name: Newest frameworks

on:
  schedule:
    - cron: "17 4 * * 1"  # each Monday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  adapters:
    uses: ./.github/workflows/part.yml
    with:
      part: adapters
      target: newest

  # The examples of docs/connect/any-framework.md. Their tests install the frameworks.
  examples:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - part: adapters
            tests: tests/integrations/recorded/test_examples.py
          - part: sdks
            tests: sdk/conformance/test_js_examples.py
    env:
      PART: ${{ matrix.part }}
      TESTS: ${{ matrix.tests }}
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
      - name: Run the examples, with a kill after each call
        run: make long PART="$PART" ARGS="$TESTS" STRICT_SKIPS=1
