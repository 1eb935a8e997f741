# CI repeats a few seeds. Only new ones find new faults.
name: Simulated cluster

on:
  schedule:
    - cron: "7 4 * * 1"  # each Monday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the simulation finds past faults
        run: make long PART=core STRICT_SKIPS=1 ARGS="tests/cluster/whole -k past_fault"
      - name: Run 4,000 seeds that no earlier run has had
        run: |
          first=$((GITHUB_RUN_NUMBER * 10000))
          make seeds PART=core ARGS="--seeds $first-$((first + 3999))"
