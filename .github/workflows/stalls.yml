# A test that needs luck fails rarely, and only on a busy machine. Stalls provoke this.
name: Stalls

on:
  schedule:
    - cron: "17 4 * * 6"  # each Saturday, with a new seed
  workflow_dispatch:

permissions:
  contents: read

jobs:
  part:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [core, protocols, client, adapters, sdks, deployment]
    uses: ./.github/workflows/part.yml
    with:
      part: ${{ matrix.part }}
      target: stalls
