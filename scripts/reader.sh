# shellcheck shell=bash
# shellcheck disable=SC2154 # The caller sets $page and $chapter.
# Follows the documentation on the workstation of scripts/lab. The caller sets $page and $chapter, and can set
# the $directory in which the commands run.

fail() { echo "error: $*" >&2 && exit 1; }

eventually() {
    local deadline=$((SECONDS + 420))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out: $*"
        sleep 2
    done
}

run() { scripts/lab run bash -euo pipefail -c "$(declare -f fail eventually); $1"; }

expect() { # expect OUTPUT SCRIPT
    local output
    output="$(run "$2")"
    [ "$output" = "$1" ] || fail "$2: expected '$1', got '$output'"
}

# Prints each line of the `sh` blocks in the page's chapter after its subheading and a tab.
commands() {
    awk -v chapter="## $chapter" '
        /^```/ { sh = $0 == "```sh"; next }
        sh && inside { print heading "\t" $0 }
        /^## / { inside = $0 == chapter }
        /^### / { heading = substr($0, 5) }
    ' "$page"
}

# Runs a section as a reader would: confirms prompts, repeats commands when told to, and expects a reboot to end SSH.
follow() { # follow HEADING [SED-SCRIPT]
    local script
    script="$(commands | sed -n "s/^$1\t//p" | sed -E -e "${2:-}" \
        -e '/^maelctl (cluster (init|upgrade|rotate)|node (add|rm)|volume (restore|move|rm)|(project|token|context|secret|backup) rm|rollback)( |$)/{/--yes/!s/( +#.*)?$/ --yes\1/}' \
        -e '/# repeat until/s/^/eventually /' -e '/sudo reboot$/s/$/ || [ $? = 255 ]/' \
        -e 's/# exits with code ([0-9]+).*/|| [ $? = \1 ]/')"
    [ -n "$script" ] || fail "$page has no commands under '$1'"
    printf '\n%4ds  %s: %s\n' "$SECONDS" "$page" "$1"
    run "trap 'echo \"\$ \$BASH_COMMAND\" >&2' DEBUG; cd ${directory:-.}; $script"
    followed+=("$1")
}
