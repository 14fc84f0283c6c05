name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    # One runner per step, because some steps need an idle machine and a job may take only 6 hours.
    strategy:
      fail-fast: false
      matrix:
        step: [timing, random, simulation, faults, load, soak, fuzz, faktory, integrations, panel, advisories, package, fresh]
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - if: matrix.step == 'fuzz'
        run: rustup toolchain install nightly --profile minimal && cargo install --locked cargo-fuzz
      - if: matrix.step == 'faktory'
        run: apt-get update -q && apt-get install -y -q ruby-dev
      - if: matrix.step == 'panel'
        run: apt-get update -q && apt-get install -y -q chromium fonts-inter
      - run: make nightly ARGS="$STEP"
        env:
          STEP: ${{ matrix.step }}
