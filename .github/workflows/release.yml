# CONTRIBUTING.md describes how to make a release, and what must be registered first. PyPI and npm
# know this file's name and its environments.
#
# Any job can upload an artifact under any name, so each download takes the ID that the producing
# job outputs. download-artifact needs three precautions:
# - One ID per step, because it only warns if one of several is missing.
# - `|| 'missing'`, an invalid ID, because it downloads all artifacts if the input is empty.
# - `merge-multiple`, because it otherwise adds a directory with the artifact's name.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  TAG: ${{ github.ref_name }}
  PUBLISHING_REPOSITORY: ${{ github.server_url }}/${{ github.repository }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
          # The step `branch` needs the history of main.
          fetch-depth: 0
      - run: scripts/release.sh branch "$TAG"
      - run: scripts/release.sh check "$TAG"
      - uses: actions/setup-go@40f1582b2485089dde7abd97c1529aa768e1baff # v5.6.0
        with:
          go-version: "1.27"
          cache: false
      - run: tests/compatibility/run api

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  packages:
    needs: check
    strategy:
      matrix:
        # Programs need at least the glibc that they were built with. Debian 12 has version 2.36.
        include:
          - {platform: linux-amd64, runner: ubuntu-24.04, image: "rust:1.100-bookworm"}
          - {platform: linux-arm64, runner: ubuntu-24.04-arm, image: "rust:1.100-bookworm"}
          - {platform: darwin-arm64, runner: macos-15, image: ""}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    # The jobs of a matrix share their outputs. An empty value does not replace another job's.
    outputs:
      linux-amd64: ${{ matrix.platform == 'linux-amd64' && steps.upload.outputs.artifact-id || '' }}
      linux-arm64: ${{ matrix.platform == 'linux-arm64' && steps.upload.outputs.artifact-id || '' }}
      darwin-arm64: ${{ matrix.platform == 'darwin-arm64' && steps.upload.outputs.artifact-id || '' }}
    # An empty image means no container.
    container:
      image: ${{ matrix.image }}
      options: --privileged --init
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/setup-node@49933ea5288caeca8642d1e84afbd3f7d6820020 # v4.4.0
        with:
          node-version: 26
      - if: runner.os == 'macOS'
        run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: make dist
      - id: upload
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: packages-${{ matrix.platform }}
          path: target/packages
          if-no-files-found: error
          overwrite: true
      # These tests come after the upload, because their dependencies could change the packages.
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none
      - run: |
          micromamba create --yes --prefix "$RUNNER_TEMP/python" --channel conda-forge python=3.15 pip
          echo "$RUNNER_TEMP/python/bin" >>"$GITHUB_PATH"
      - if: runner.os == 'Linux'
        run: scripts/setup.sh ci && scripts/check.sh package target/packages
      - run: scripts/try-packages.sh target/packages

  images:
    needs: packages
    strategy:
      matrix:
        include:
          - {arch: amd64, platform: linux-amd64, runner: ubuntu-24.04}
          - {arch: arm64, platform: linux-arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    outputs:
      amd64: ${{ matrix.arch == 'amd64' && steps.upload.outputs.artifact-id || '' }}
      arm64: ${{ matrix.arch == 'arm64' && steps.upload.outputs.artifact-id || '' }}
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.packages.outputs[matrix.platform] || 'missing' }}
          path: target/packages
          merge-multiple: true
      - run: scripts/release.sh images "$TAG"
      - id: upload
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: images-${{ matrix.arch }}
          path: target/images
          if-no-files-found: error
          overwrite: true

  # No job before this one may write outside the workflow run.
  collect:
    needs: [ci, packages, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The attestation is public.
    environment: release
    outputs:
      files: ${{ steps.upload.outputs.artifact-id }}
    permissions:
      contents: read
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.packages.outputs.linux-amd64 || 'missing' }}
          path: target/platforms/linux-amd64
          merge-multiple: true
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.packages.outputs.linux-arm64 || 'missing' }}
          path: target/platforms/linux-arm64
          merge-multiple: true
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.packages.outputs.darwin-arm64 || 'missing' }}
          path: target/platforms/darwin-arm64
          merge-multiple: true
      - run: scripts/release.sh chart "$TAG"
      - run: scripts/release.sh collect "$TAG"
      - id: provenance
        uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a # v3.0.0
        with:
          subject-checksums: target/release-files/SHA256SUMS
      - run: cp "$BUNDLE" target/release-files/provenance.sigstore.json
        env:
          BUNDLE: ${{ steps.provenance.outputs.bundle-path }}
      - id: upload
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: release-files
          path: target/release-files
          overwrite: true

  # Comes first, because an image can be replaced, but a version on PyPI or npm cannot.
  registry:
    needs: [collect, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: registry
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.collect.outputs.files || 'missing' }}
          path: target/release-files
          merge-multiple: true
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.images.outputs.amd64 || 'missing' }}
          path: target/images
          merge-multiple: true
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.images.outputs.arm64 || 'missing' }}
          path: target/images
          merge-multiple: true
      - run: scripts/release.sh registry "$TAG"
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a # v3.0.0
        with:
          subject-checksums: target/images/digests

  publish:
    needs: [collect, registry]
    strategy:
      # The server comes before the SDK, whose extra requires it.
      max-parallel: 1
      matrix:
        step: [pypi-server, pypi-sdk, npm]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # PyPI needs a separate environment for each project that a first upload creates.
    environment: ${{ matrix.step }}
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.collect.outputs.files || 'missing' }}
          path: target/release-files
          merge-multiple: true
      # Trusted publishing needs npm 11.5.1 or newer, which Node.js 26 includes.
      - if: matrix.step == 'npm'
        uses: actions/setup-node@49933ea5288caeca8642d1e84afbd3f7d6820020 # v4.4.0
        with:
          node-version: 26
      - run: scripts/release.sh "$STEP" "$TAG"
        env:
          STEP: ${{ matrix.step }}

  release:
    needs: [collect, publish]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          artifact-ids: ${{ needs.collect.outputs.files || 'missing' }}
          path: target/release-files
          merge-multiple: true
      - run: scripts/release.sh go "$TAG" && scripts/release.sh github "$TAG"
        env:
          GH_TOKEN: ${{ github.token }}
