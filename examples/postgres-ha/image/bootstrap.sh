# shellcheck shell=sh
# Creates the data directory of the first member: from the bucket if that has a backup, and otherwise empty.
set -eu
archive="--repo1-path=/${RESTORE_FROM:-${PGBACKREST_REPO1_PATH#/}}"

info=$(pgbackrest info "$archive")
case "$info" in
*"status: ok"*)
    pgbackrest restore "$archive" ${RESTORE_TO:+--type=time --target="$RESTORE_TO" --target-action=promote}
    ;;
*"missing stanza path"*)
    [ -z "$RESTORE_FROM$RESTORE_TO" ] || { echo "the bucket has no backup to restore" && exit 1; }
    initdb --pgdata "$PGBACKREST_PG1_PATH" --data-checksums --encoding UTF8 --locale C.UTF-8
    ;;
# An unreachable bucket must not be taken for an empty one.
*) echo "$info" && exit 1 ;;
esac
