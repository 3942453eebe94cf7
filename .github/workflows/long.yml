# Checked with actionlint. This workflow has not yet run on a host.
name: Long tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tests use Debian 12's packages, and create namespaces, mounts and cgroups as root.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - name: Prepare the runner
        run: |
          git config --global --add safe.directory "$PWD"
          echo 0 > /proc/sys/kernel/apparmor_restrict_unprivileged_userns
          tests/install --long
      - run: tests/long
