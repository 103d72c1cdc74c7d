# Builds the packages for a tag such as v1.2.3, and attaches them with their checksums to the draft
# of a release if .ci/run passes. A maintainer publishes the draft.
# actionlint accepts this workflow, but it has not run on GitHub yet.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  tests:
    uses: ./.github/workflows/ci.yml
    permissions:
      contents: read

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    strategy:
      matrix:
        arch: [amd64, arm64]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag is the version in Cargo.toml
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: .github/run-in-debian cargo xtask package --arch "$ARCH"
        env:
          ARCH: ${{ matrix.arch }}
      - name: Collect the packages
        run: |
          mkdir dist
          cp target/package/lb[-_]*.{deb,rpm,tar,tar.gz} dist
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  # Only this job can write to the repository, and it runs no code of the build.
  draft:
    needs: [tests, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
      - run: sha256sum lb* > SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag
          --title "lb ${GITHUB_REF_NAME#v}" --notes "CHANGELOG.md lists the changes."
          SHA256SUMS lb*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
