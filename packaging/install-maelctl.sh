#!/bin/sh
# Installs maelctl, the command-line client of Maelstrom, on Linux or macOS. Run it again to replace an older version.
#   MAEL_INSTALL_DIR   where to install it (default: /usr/local/bin, with sudo if necessary)
#   MAEL_RELEASE_URL   the address of a mirror
set -eu

# scripts/installer fills these in.
version='@VERSION@'
built_in_url='@RELEASE_URL@'

fail() {
    printf 'error: %s\n' "$1" >&2
    [ $# -lt 2 ] || printf 'hint: %s\n' "$2" >&2
    exit 1
}

download() { # download FILE
    curl -fsSL --proto '=https' --connect-timeout 30 --max-time 1800 --output "$work/$1" "$release/$1" ||
        fail "cannot download $release/$1" "check the network and MAEL_RELEASE_URL"
}

sha256() { if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi | cut -d ' ' -f 1; }

main() {
    from_source="build it in the repository: cargo install --locked --path bin --no-default-features --features client --bin maelctl"
    url="${MAEL_RELEASE_URL:-$built_in_url}"
    [ -n "$url" ] || fail "this script has no address from which to download maelctl" "export MAEL_RELEASE_URL, or $from_source"
    release="${url%/}/v$version"

    case "$(uname -s)-$(uname -m)" in
    Linux-x86_64 | Linux-aarch64) name="maelstrom-$version-linux-$(uname -m)" && member="$name/prefix/bin/maelctl" ;;
    Darwin-*) name="maelctl-$version-darwin-universal" && member=maelctl ;;
    *) fail "maelctl has no release for $(uname -sm)" "$from_source" ;;
    esac
    archive="$name.tar.gz"

    work="$(mktemp -d)"
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' INT TERM
    download SHA256SUMS
    expected="$(awk -v file="$archive" '$2 == file { print $1 }' "$work/SHA256SUMS")"
    [ -n "$expected" ] || fail "release $version has no maelctl for $(uname -sm)" "$from_source"
    echo "downloading $release/$archive" >&2
    download "$archive"
    [ "$(sha256 <"$work/$archive")" = "$expected" ] ||
        fail "checksum mismatch: $archive is incomplete or was modified" "nothing was installed; repeat the command to download it again"
    tar -C "$work" -xzf "$work/$archive" "$member"

    dir="${MAEL_INSTALL_DIR:-/usr/local/bin}"
    sudo=
    { mkdir -p "$dir" 2>/dev/null && [ -w "$dir" ]; } || sudo=sudo
    { $sudo mkdir -p "$dir" && $sudo install -m 755 "$work/$member" "$dir/maelctl.new"; } ||
        fail "cannot write to $dir" "set MAEL_INSTALL_DIR to a directory of your own, such as ~/.local/bin"
    # Tried here because /tmp may be mounted noexec, and before it replaces a maelctl that works.
    if ! "$dir/maelctl.new" --version >/dev/null; then
        $sudo rm -f "$dir/maelctl.new"
        fail "maelctl does not run on this system; on Linux, it requires glibc 2.35 or later" "$from_source"
    fi
    $sudo mv "$dir/maelctl.new" "$dir/maelctl"

    echo "installed maelctl $version as $dir/maelctl" >&2
    [ "$(command -v maelctl)" = "$dir/maelctl" ] || echo "note: to use it, put $dir first in your PATH" >&2
}

# Last and in braces, so that a truncated script does nothing.
{ main; }
