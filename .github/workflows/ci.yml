name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests need root, mounts and namespaces. They also install the programs into Debian 12,
    # which requires a build against its glibc.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run

  # The job above runs in a container, which has no Docker.
  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      TEST_ENGINE: docker
      TEST_IMAGE: busybox:1.37
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.95 --profile minimal
      - run: docker pull "$TEST_IMAGE"
      - run: cargo +1.95 test --locked -p boomerang-worker --test it -- --ignored manual_real_engine_
