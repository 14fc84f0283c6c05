name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  # A push never replaces another, because each run selects suites by its own changes.
  group: ci-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need root, mounts and namespaces. They also install the programs into Debian 12,
    # which requires a build against its glibc.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
          # CI_BASE must be in the history.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
        with:
          cache-directories: ~/.cache/boomerang/rocksdb
      # This step comes later, so it saves the tools before the Rust cache deletes them.
      - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          path: |
            target/tools
            ~/.cache/go-build
            ~/.m2/repository
            ~/go/pkg/mod
          key: tools-${{ hashFiles('tests/lib.sh', 'tests/*/run', 'sdk/run', 'deploy/tests/run', '**/requirements.txt') }}
          restore-keys: tools-
      - run: .ci/run
        env:
          # Empty for nightly runs and releases, which run all suites.
          CI_BASE: ${{ github.event.pull_request.base.sha || (github.ref_type == 'branch' && github.event.before) || '' }}

  # .ci/run omits this check, because it needs the internet. The nightly run repeats it, and finds
  # new advisories for unchanged dependencies.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none
      - run: rustup toolchain install 1.100 --profile minimal
      - run: tests/lint/run advisories

  # The job `test` runs in a container, which has no Docker.
  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      TEST_ENGINE: docker
      TEST_IMAGE: busybox:1.37
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal
      - run: docker pull "$TEST_IMAGE"
      - run: cargo +1.100 test --locked -p boomerang-worker --test it -- --ignored manual_real_engine_

  macos:
    runs-on: macos-15
    timeout-minutes: 40
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal
      # Installs and builds what a user's first `make run` does, and exits.
      - run: make run ARGS=--help
      - run: tests/macos/smoke
