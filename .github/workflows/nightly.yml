# Checked with actionlint, but not yet run on GitHub. See docs/internals/releasing.md.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tests need Debian 12's packages, and root for network namespaces and Podman.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --shm-size=1g
      # Podman cannot keep its layers on the container's overlay file system.
      volumes: [/tmp]
    env:
      XDG_CACHE_HOME: /tmp/cache
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Tests read the history of the regression seeds, and run the commit of the previous release.
          fetch-depth: 0
      - run: git config --system --add safe.directory '*'
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make release-check
      - name: Show the report
        if: ${{ always() }}
        run: cat reports/release-check/report.md >>"$GITHUB_STEP_SUMMARY"
      - if: ${{ always() }}
        uses: actions/upload-artifact@v4
        with:
          name: release-check
          path: reports/release-check/
