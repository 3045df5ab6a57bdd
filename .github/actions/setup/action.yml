name: setup
description: Installs the pinned toolchain and test runner, and restores the caches.
runs:
  using: composite
  steps:
    - uses: ./.github/actions/toolchain
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest@0.9.143
    - uses: actions/setup-node@v4
      with:
        node-version: 20.20.2
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ github.workflow }}
    - uses: actions/cache@v4
      with:
        path: ~/.cache/maelstrom-tools
        key: tools-${{ github.workflow }}-${{ github.job }}-${{ hashFiles('scripts/tools', 'tests/support/tools/**') }}
