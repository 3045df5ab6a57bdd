name: keepalived

services:
  vrrp:
    build: .
    restart: always
    init: true
    network_mode: host
    cap_add: [NET_ADMIN, NET_RAW]
    environment:
      ADDRESS: ${ADDRESS:?choose a free address on the network of the nodes}
      INTERFACE: ${INTERFACE:-eth0}
      ROUTER_ID: ${ROUTER_ID:-51}
    deploy:
      mode: global
      update_config: {order: stop-first}
