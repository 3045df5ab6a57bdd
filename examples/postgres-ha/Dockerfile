FROM debian:13-slim
# Change the date to install Debian's current versions, as for a minor upgrade of Postgres.
ARG PACKAGES_OF=2027-01-02
RUN apt-get update && \
    apt-get install -y --no-install-recommends ca-certificates curl etcd-client etcd-server haproxy patroni \
        pgbackrest postgresql-17 python3-etcd && \
    apt-get clean && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/17 && \
    install -d -o postgres -g postgres /data
COPY image/ /etc/postgres-ha/
ENV PATH=/usr/lib/postgresql/17/bin:$PATH PATRONICTL_CONFIG_FILE=/etc/postgres-ha/patroni.yml
USER postgres
