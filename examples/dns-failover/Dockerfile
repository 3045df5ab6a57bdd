FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends bind9-dnsutils iproute2 && rm -rf /var/lib/apt/lists/*
COPY claim.sh /
USER nobody
# Repeats the claim, in case a predecessor's arrived late. If it fails, the exit raises a problem.
CMD ["sh", "-ec", "while true; do sh /claim.sh; sleep 60; done"]
