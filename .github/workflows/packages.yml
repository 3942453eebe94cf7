# Builds and tries the packages of a tag, and keeps them as an artifact. It publishes nothing.
# Checked with actionlint. This workflow has not yet run on a host.
name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag names the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Prepare the runner
        run: |
          sudo apt-get update
          sudo apt-get install --no-install-recommends -y rpm gcc-aarch64-linux-gnu libc6-dev-arm64-cross
          pipx install 'maturin>=1.9.3,<2'
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: packaging/build
      - run: packaging/try target/dist/*
      - uses: actions/upload-artifact@v4
        with:
          name: afield-${{ github.ref_name }}
          path: target/dist/
          if-no-files-found: error
