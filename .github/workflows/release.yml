# Checked with actionlint, but not yet run on GitHub. See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  release-check:
    uses: ./.github/workflows/nightly.yml

  # This fails if an advisory database does not answer.
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make audit

  # [tool.cibuildwheel] in pyproject.toml has the settings.
  platform-wheels:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pipx run --spec 'cibuildwheel>=3,<4' cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.runner }}
          path: dist/
          if-no-files-found: error

  build:
    needs: platform-wheels
    runs-on: ubuntu-24.04
    # The engine in the image for arm64 is compiled under emulation.
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag
        run: |
          if [ "$GITHUB_REF_NAME" != "v$(make --silent version)" ]; then
            echo "The tag $GITHUB_REF_NAME does not match version $(make --silent version). See docs/internals/releasing.md." >&2
            exit 1
          fi
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: azure/setup-helm@v4
      - uses: docker/setup-qemu-action@v3
      - id: buildx
        uses: docker/setup-buildx-action@v3
      - name: Build the sdist and the wheel
        run: make dist
      - uses: actions/download-artifact@v5
        with:
          pattern: wheels-*
          merge-multiple: true
          path: dist
      - name: Write the SBOM
        run: make sbom
      - name: Package the chart
        run: helm package deploy/helm/mqconsole --destination dist
      - name: Build the image
        env:
          BUILDX_BUILDER: ${{ steps.buildx.outputs.name }}
        run: >-
          make image IMAGE="mqconsole:${GITHUB_REF_NAME#v}"
          IMAGE_ARGS="--platform linux/amd64,linux/arm64 --output type=oci,dest=dist/mqconsole-image.tar"
      - name: Write the checksums
        run: cd dist && sha256sum mqconsole* >SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # This is a separate job, so that no build step can use its token.
  draft:
    needs: [release-check, audit, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - uses: actions/download-artifact@v5
        with:
          name: release-check
          path: release-check
      - name: Attach the report
        run: |
          report="mqconsole-${GITHUB_REF_NAME#v}-release-check.md"
          cp release-check/report.md "dist/$report"
          cd dist && sha256sum "$report" >>SHA256SUMS
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          case "${GITHUB_REF_NAME#v}" in *[a-z]*) prerelease=true ;; *) prerelease=false ;; esac
          gh release create "$GITHUB_REF_NAME" dist/* --draft --prerelease="$prerelease" --verify-tag \
            --notes "See CHANGELOG.md."
