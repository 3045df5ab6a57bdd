# Names and passwords come from the environment: see compose.yaml.
log: {level: WARNING}
watchdog: {mode: "off"}
restapi:
  listen: 0.0.0.0:8008
  authentication: {username: patroni}
etcd3:
  hosts: etcd1:2379,etcd2:2379,etcd3:2379

bootstrap:
  method: archive_or_empty
  archive_or_empty:
    command: sh /etc/postgres-ha/bootstrap.sh
    keep_existing_recovery_conf: true
  post_init: sh -c 'pgbackrest stanza-create'
  # Read only on the first start. Change these later with `patronictl edit-config`.
  dcs:
    # The primary's lease, in seconds, and so most of a failover. Patroni allows no less.
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    # A commit waits until a second member has it on disk, even if both others are down. Only that member can be
    # promoted. Not `quorum`, with which Patroni 4.0 fails to enforce the strict mode.
    synchronous_mode: true
    synchronous_mode_strict: true
    # The primary outlives a failure of etcd, as long as it reaches both other members.
    failsafe_mode: true

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/pg
  pgpass: /tmp/pgpass
  use_unix_socket: true
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  pg_hba:
    - local all all peer
    - local replication replicator scram-sha-256
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
  parameters:
    unix_socket_directories: /tmp
    archive_mode: "on"
    archive_command: pgbackrest archive-push %p
    archive_timeout: 60
    # The mesh keeps a connection open for a minute after its peer has gone.
    wal_sender_timeout: 15s
    wal_receiver_timeout: 15s
  # For a member that has been away for long. The timeout keeps an unreachable bucket from delaying a failover.
  recovery_conf:
    restore_command: timeout 5 pgbackrest archive-get %f %p
  # A former primary discards the commits that it never acknowledged, or else copies the database again.
  use_pg_rewind: true
  remove_data_directory_on_rewind_failure: true
  remove_data_directory_on_diverged_timelines: true
  basebackup: {checkpoint: fast}
