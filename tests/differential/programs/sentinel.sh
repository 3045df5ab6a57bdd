# Redis Sentinel, whose members tell each other their addresses, promotes a replica when the master stops answering.
programs <<'END'
  master: {<<: *programs, command: redis-server --protected-mode no --enable-debug-command yes --dir /tmp}
  replica: {<<: *programs, command: redis-server --protected-mode no --replicaof master 6379 --dir /tmp}
  sentinel:
    <<: *programs
    depends_on: [master, replica]
    command:
      - sh
      - -c
      - |
        printf 'sentinel %s\n' 'resolve-hostnames yes' 'monitor m master 6379 1' 'down-after-milliseconds m 3000' >/tmp/conf
        exec redis-server /tmp/conf --sentinel --protected-mode no
END
up --allow host-paths
observe inside master 'redis-cli set key value'
observe inside sentinel 'redis-cli -p 26379 sentinel replicas m | grep -A1 master-link-status | grep ok'
inside master 'timeout 1 redis-cli debug sleep 120 || true'
observe inside replica 'redis-cli role | grep master'
observe inside sentinel 'redis-cli -h "$(redis-cli -p 26379 sentinel get-master-addr-by-name m | head -1)" get key'
