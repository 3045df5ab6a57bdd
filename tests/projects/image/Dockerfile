# Images of the sample projects: no network needed. tests/it/releases/compose.rs puts the programs beside this file.
FROM scratch AS base
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
COPY app tcp proxy /bin/
COPY passwd /etc/passwd
RUN ["/bin/mkdir", "-m", "1777", "/tmp"]

# A store as Postgres is one: TCP, data in a volume, a password from the environment or a file.
FROM base AS db
EXPOSE 5432
CMD ["app", "store", "5432"]

# A second kind of store, without a password.
FROM base AS cache
EXPOSE 6379
CMD ["app", "store", "6379"]

# A web application, also started as worker, migration or proxy.
FROM base AS web
ENV PORT=8080
EXPOSE 8080
CMD ["app", "web"]
