# CONTRIBUTING.md describes how to make a release, and the variables and secrets that it needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  TAG: ${{ github.ref_name }}
  IMAGE_PREFIX: ${{ vars.IMAGE_PREFIX }}

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/release.sh check "$TAG"
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      - run: tests/compatibility/run api
      - run: ': "${IMAGE_PREFIX:?set this repository variable; see CONTRIBUTING.md}"'

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  binaries:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # Programs need at least the glibc that they were built with. Debian 12 has version 2.36.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    env:
      MAINTAINER: ${{ vars.MAINTAINER }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make dist
      - run: scripts/setup.sh ci && scripts/check.sh package
      - uses: actions/upload-artifact@v4
        with:
          name: binaries-${{ matrix.runner }}
          path: target/packages/boomerang*
          if-no-files-found: error

  sdks-and-chart:
    needs: check
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/release.sh sdks "$TAG"
      - run: scripts/release.sh chart "$TAG"
      - uses: actions/upload-artifact@v4
        with:
          name: sdks-and-chart
          path: target/packages/boomerang*
          if-no-files-found: error

  images:
    needs: [ci, binaries, sdks-and-chart]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/release.sh images "$TAG"
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}

  publish:
    needs: images
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: target/packages
          merge-multiple: true
      - run: scripts/release.sh manifests "$TAG"
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - run: scripts/release.sh draft "$TAG"
        env:
          GH_TOKEN: ${{ github.token }}
