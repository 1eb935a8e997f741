# All of `make check`, with one job for each part. docs/contributing/ci.md describes the workflows.
name: Check

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: check-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # A change of one part can break another one, so each job runs for every change.
  part:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [core, protocols, client, adapters, sdks, deployment]
    uses: ./.github/workflows/part.yml
    with:
      part: ${{ matrix.part }}

  # These checks read all parts at once.
  source:
    name: types and site
    runs-on: ubuntu-24.04
    timeout-minutes: 30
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
      - run: make --keep-going types-native site-search
