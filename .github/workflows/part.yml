# Checks one part. The other workflows call this one.
name: Part

on:
  workflow_call:
    inputs:
      part:
        description: The name of the part, as in `make check PART=core`
        type: string
        required: true
      target:
        description: The target of make
        type: string
        default: check

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # Debian 12 with Rust: scripts/system-packages names the packages of Debian.
      image: rust:1.100-bookworm
      # Tests mount small disks, create network namespaces, and kill the parents of processes.
      options: --privileged --init
    env:
      PART: ${{ inputs.part }}
      TARGET: ${{ inputs.target }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the tests of upgrades read earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false  # it needs a module at the top of the repository
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - name: Install the tools of the tests
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          micromamba create --yes --prefix /opt/tools --override-channels --channel conda-forge \
            "python=$(cat .python-version)" openjdk=25 gcc=16 gxx=16
          maven=https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz
          curl --fail --silent --show-error "$maven" | tar --extract --gzip --directory /opt
          printf '%s\n' /opt/tools/bin /opt/apache-maven-3.10.3/bin >>"$GITHUB_PATH"
          rustup component add clippy rustfmt
          scripts/system-packages "$PART"
      - name: Check
        run: make "$TARGET" PART="$PART" STRICT_SKIPS=1
