# shellcheck shell=sh
# Points the public name at this node. For a floating IP or another DNS provider, replace this with its command.
set -eu
# The address from which this host reaches the DNS server. Behind NAT, ask your provider's metadata service instead.
address=$(ip -4 route get "$(getent ahostsv4 "$DNS_SERVER" | awk 'NR == 1 {print $1}')" | grep -oP 'src \K\S+')

nsupdate -t 10 <<END
server $DNS_SERVER
key $TSIG_KEY
update delete $RECORD A
update add $RECORD $TTL A $address
send
END
echo "$RECORD points to $address"
