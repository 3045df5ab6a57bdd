# shellcheck shell=sh
# Starts a member of etcd. An empty one founds the cluster, or takes the place of the member of a lost server.
set -eu
members="etcd1 etcd2 etcd3"
state=new

if [ ! -d /data/etcd/member/wal ]; then
    others=$(for member in $members; do [ "$member" = "$ETCD_NAME" ] || printf 'http://%s:2379,' "$member"; done)
    ctl="etcdctl --endpoints ${others%,} --dial-timeout 2s --command-timeout 5s"
    # Fails on the first start, when there is no cluster to ask.
    if list=$($ctl member list 2>/dev/null); then
        row=$(echo "$list" | grep "http://$ETCD_NAME:2380" || true)
        # A member that has run before has forgotten its votes, so it must join under a new ID.
        case "$row" in *":2379"*) $ctl member remove "${row%%,*}"; row= ;; esac
        [ -n "$row" ] || $ctl member add "$ETCD_NAME" --peer-urls "http://$ETCD_NAME:2380"
        state=existing
    else
        # A member answers on its peer port even without a majority.
        for member in $members; do
            if curl -fs --max-time 5 "http://$member:2380/members" | grep -q "$ETCD_NAME:2379"; then
                echo "the cluster remembers $ETCD_NAME, and needs a majority to replace it" && exit 1
            fi
        done
        touch /data/founding
    fi
fi

export ETCD_INITIAL_CLUSTER_STATE=$state
exec etcd --data-dir /data/etcd --log-level warn --auto-compaction-retention 1h \
    --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls "http://$ETCD_NAME:2380" \
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls "http://$ETCD_NAME:2379" \
    --initial-cluster etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
