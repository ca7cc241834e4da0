# Runs all tests for a pull request and for a push to main. release.yml calls it before a release.
name: test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    container:
      image: rust:1.95-bookworm
      # Killed servers need a process that reaps them, and PostgreSQL and Chromium need shared memory.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - run: rustup component add rustfmt clippy
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: target/test/*.log

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: apt-get update && xargs -a scripts/build-packages.txt apt-get install -y
      - name: Build with the Rust of rust-version
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$rust" --profile minimal --no-self-update
          rustup run "$rust" cargo build --locked

  docker:
    runs-on: ubuntu-24.04
    # Both Dockerfiles compile from nothing.
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build -f docker/static.Dockerfile -t walpost-static .
      - run: scripts/trials/compose --image walpost-static
