FROM postgres:17
RUN apt-get update && apt-get install -y ca-certificates pgbackrest && rm -rf /var/lib/apt/lists/*
