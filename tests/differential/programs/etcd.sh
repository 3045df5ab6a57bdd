# Three etcd members, each of which is healthy only once they have a quorum.
member() {
    cat <<END
  $1:
    <<: *programs
    command: >-
      etcd --name $1 --data-dir /tmp/data --initial-cluster a=http://a:2380,b=http://b:2380,c=http://c:2380
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://$1:2380
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$1:2379
    healthcheck: {test: etcdctl endpoint health, interval: 2s, retries: 60}
END
}
{ member a && member b && member c; } | programs
up --allow host-paths
observe inside a 'etcdctl put key value'
observe inside c 'etcdctl get key --print-value-only'
