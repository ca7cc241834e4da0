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
      image: rust:1.100-bookworm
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
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - run: rustup component add rustfmt clippy
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: target/test/*.log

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
