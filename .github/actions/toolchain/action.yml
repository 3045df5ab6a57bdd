name: toolchain
description: Installs the rust-version of Cargo.toml, so that a new stable release cannot break lints or instruction counts.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        version="$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml).0"
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$version"
