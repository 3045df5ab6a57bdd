# `include`, `extends` from another directory, chained env files, an override file, secrets and profiles.
file compose.yaml <<'END'
include: [docs/compose.yaml]
services:
  app:
    extends: {file: base/common.yaml, service: base}
    env_file: [first.env, second.env]
    secrets: [key]
  debug: {image: parity:1, profiles: [debug]}
secrets: {key: {file: key.txt}}
END
file compose.override.yaml <<<'services: {app: {environment: {APP_MODE: "${MODE:-production}"}}}'
file base/common.yaml <<<'services: {base: {image: "parity:1", volumes: ["./app.conf:/app.conf:ro"]}}'
file base/app.conf <<<configured
file docs/compose.yaml <<<'services: {docs: {image: "parity:1", environment: [TEXT=$TITLE]}}'
file docs/.env <<<TITLE=manual
file .env <<<MODE=staging
file first.env <<<APP_PASSWORD=hunter2
file second.env <<<'APP_URL=postgres://app:${APP_PASSWORD}@db'
file key.txt <<<secret
up
observe inside app 'env | grep ^APP_ | sort; cat /app.conf /run/secrets/key'
observe fetch app docs
attempt fetch app debug
