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
