FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates lego && rm -rf /var/lib/apt/lists/*
COPY renew.sh /
USER nobody
WORKDIR /tmp
CMD ["sh", "/renew.sh"]
