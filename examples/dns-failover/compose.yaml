name: dns-failover

services:
  claim:
    build: .
    restart: always
    init: true
    network_mode: host
    environment:
      RECORD: ${RECORD:?name the DNS record}
      TTL: ${TTL:-30}
      DNS_SERVER: ${DNS_SERVER:?name the primary DNS server}
      TSIG_KEY: ${TSIG_KEY:?set a key as ALGORITHM:NAME SECRET}
    # Runs on one node that is part of a majority, and never on two.
    x-maelstrom: {singleton: strict}
