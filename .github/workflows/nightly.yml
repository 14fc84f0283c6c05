name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  test:
    # One runner per suite, because some suites need an idle machine and a job may take only 6 hours.
    strategy:
      fail-fast: false
      matrix:
        suite:
          - injected
          - simulation
          - random
          - faults-long
          - soak
          - fuzz
          - busy
          - paused
          - overload-long
          - runbooks
          - rebalance
          - attacks-quota
          - damaged-frames
          - rest-full
          - faktory-ruby
          - lint-full
          - advisories
          - macos
          - fresh
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - if: matrix.suite == 'fuzz'
        run: rustup toolchain install nightly --profile minimal
      - if: matrix.suite == 'faktory-ruby'
        run: apt-get update -q && apt-get install -y -q ruby-dev
      - run: make nightly ARGS="$SUITE"
        env:
          SUITE: ${{ matrix.suite }}
