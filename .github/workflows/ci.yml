name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      full:
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  plain:
    name: cargo test (${{ matrix.system }})
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.95.0
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --no-fail-fast

  parts:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part:
          - postgres
          - mysql
          - sqlserver
          - cosmos
          - kafka
          - nats
          - rabbitmq
          - redis
          - servicebus
          - aws
          - sample
          - clients
          - releases
          - faults
          - system
        include:
          - part: lint
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # Debian 12 has the servers and the C library that we build for. The trials of the packages
    # create namespaces, which needs --privileged.
    container:
      image: buildpack-deps:bookworm
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      # The checkout belongs to a user outside the container.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The releases' programs and binaries come from their commits.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.95.0
          components: clippy, rustfmt
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 20.20.2
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - run: cargo xtask lint
        if: ${{ matrix.part == 'lint' }}
      - run: cargo xtask test ${{ matrix.part }} ${{ inputs.full && '--full' || '' }}
        if: ${{ matrix.part != 'lint' }}
