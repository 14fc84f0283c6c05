name: Set up the test tools
description: Installs what .ci/run needs but does not install itself. Runs in the Rust image.
runs:
  using: composite
  steps:
    - uses: actions/setup-node@49933ea5288caeca8642d1e84afbd3f7d6820020 # v4.4.0
      with:
        node-version: 26
    - uses: actions/setup-go@40f1582b2485089dde7abd97c1529aa768e1baff # v5.6.0
      with:
        go-version: "1.27"
        cache: false
    - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      with:
        init-shell: none
    - shell: bash
      run: |
        micromamba create --yes --prefix "$RUNNER_TEMP/python" --channel conda-forge python=3.15 pip
        echo "$RUNNER_TEMP/python/bin" >>"$GITHUB_PATH"
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        scripts/setup.sh ci
