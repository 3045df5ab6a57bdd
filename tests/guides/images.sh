#!/usr/bin/env bash
# Pushes stand-ins for the images that the guides name to the test's registry.
#
# Usage: images.sh TOOLS_DIR
set -euo pipefail
here="$(realpath "$(dirname "$0")")"
"$here/../support/base-images.sh" "$1" python postgres alpine provided redis fauxqs

cd "$(mktemp -d)"
cp -r /usr/lib/python3/dist-packages/gunicorn "$here/shop/server.py" .
for module in pip gunicorn; do printf '#!/bin/sh\nexec python3 -m %s "$@"\n' $module >"run-$module"; done
# The guides only start Celery.
printf '#!/bin/sh\nexec python3 server.py --worker\n' >run-celery
chmod +x run-*
docker build --quiet --tag python:3.13-slim --file - . <<'END'
FROM python:3.13-slim
COPY gunicorn /usr/lib/python3/dist-packages/gunicorn
COPY run-pip /bin/pip
COPY run-gunicorn /bin/gunicorn
COPY run-celery /bin/celery
RUN ln -s /usr/bin/python3 /bin/python
END
for version in 7 8; do
    docker build --quiet --tag ghcr.io/acme/api:v$version --tag ghcr.io/acme/blog:v$version --file - . <<END
FROM python:3.13-slim
WORKDIR /
COPY server.py /
RUN echo 'import sys; print("Digest", *sys.argv[1:])' >/digest.py
ENV VERSION=v$version
EXPOSE 8000
CMD ["python", "server.py"]
END
done

docker image ls --format '{{.Repository}}:{{.Tag}}' --filter dangling=false | xargs -n 1 docker push --quiet

# This one is in no registry.
printf 'FROM alpine\nCMD ["sh", "-c", "trap exit TERM; sleep 9999 & wait"]\n' | docker build --quiet --tag my-resolver -
