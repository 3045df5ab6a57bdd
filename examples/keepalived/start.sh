# shellcheck shell=sh
# keepalived does not read the environment, but has parameters of its own.
set -eu
printf '$ADDRESS=%s\n$INTERFACE=%s\n$ROUTER_ID=%s\n' "$ADDRESS" "$INTERFACE" "$ROUTER_ID" | cat - /keepalived.conf >/run/keepalived.conf
exec keepalived --use-file /run/keepalived.conf --dont-fork --log-console --no-syslog --vrrp
