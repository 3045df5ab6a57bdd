# shellcheck shell=sh
# Obtains a new certificate and gives it to the cluster. It keeps no state, so it can run on any node.
set -eu
lego --accept-tos --email "$EMAIL" --dns "$DNS_PROVIDER" --domains "*.$DOMAIN" run
file=".lego/certificates/_.$DOMAIN"
maelctl cert put "*.$DOMAIN" --cert "$file.crt" --key "$file.key"
