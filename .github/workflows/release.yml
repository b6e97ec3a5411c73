# Builds the packages of a version tag, and attaches them to a draft release.
# See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

jobs:
  build:
    runs-on: ubuntu-24.04
    # The packages need a glibc at least as new as this image's.
    container: rust:1.95-bookworm
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: |
          package=$(cargo pkgid --locked quorate-kvnode)
          version=${package##*@}
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version" >&2
            exit 1
          fi
      - name: Build the packages and their checksums
        env:
          DEB_MAINTAINER: ${{ vars.DEB_MAINTAINER }}
          SOURCE_COMMIT: ${{ github.sha }}
        run: |
          deploy/package.sh --out target/packages
          apt-get update -qq && apt-get install -y -qq python3-venv
          python3 -m venv target/venv
          target/venv/bin/pip install 'maturin==1.*'
          target/venv/bin/maturin build --release --manifest-path crates/python/Cargo.toml --out target/packages
          cd target/packages
          sha256sum quorate* >SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  # A separate job, so that no build script runs with a token that can write.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - name: Create a draft release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "Quorate ${GITHUB_REF_NAME#v}" --notes "" quorate* SHA256SUMS
