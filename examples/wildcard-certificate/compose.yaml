name: wildcard

services:
  renew:
    build: .
    # DOMAIN, EMAIL, MAEL_TOKEN, DNS_PROVIDER and the provider's credentials.
    env_file: .env
    volumes: ["/usr/bin/maelctl:/usr/bin/maelctl:ro"]
    # Weekly, so that several runs can fail before the certificate expires.
    x-maelstrom: {kind: job, cron: {schedule: "17 4 * * 2", overlap: forbid}}
