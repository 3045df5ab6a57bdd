# A tag such as v0.2.0 becomes a release with what scripts/package makes, for both processors.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  package:
    strategy:
      matrix:
        # The programs need the libc of the system that built them, or a newer one.
        system: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: ./scripts/package
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.system }}
          path: |
            target/package/*.deb
            target/package/*.tar.gz
            target/package/SHA256SUMS
          if-no-files-found: error

  release:
    needs: package
    runs-on: ubuntu-latest
    permissions:
      contents: write
      # For the signed build provenance.
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
      - run: cat ./*/SHA256SUMS >SHA256SUMS
      # Fails if the tag is not the version of Cargo.toml.
      - run: ls ./*/maelstrom_"${GITHUB_REF_NAME#v}"_*.deb
      - uses: actions/attest-build-provenance@v2
        with:
          subject-path: |
            */*.deb
            */*.tar.gz
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes SHA256SUMS ./*/*.deb ./*/*.tar.gz
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
