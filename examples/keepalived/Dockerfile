FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends curl keepalived && rm -rf /var/lib/apt/lists/*
COPY keepalived.conf start.sh /
CMD ["sh", "/start.sh"]
