"""Publishes images as a third party does, without touching the tags that an engine has."""

import functools
import gzip
import hashlib
import io
import json
import os
import shutil
import tarfile
from urllib.request import Request, urlopen

MEDIA_TYPE = "application/vnd.docker"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]


def digest(data):
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


@functools.cache
def busybox_layer():
    """The digest of the layer, and the layer compressed."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as archive:
        archive.add(shutil.which("busybox"), "bin/busybox")
    return digest(layer.getvalue()), gzip.compress(layer.getvalue(), 1)


def publish(reference, script, variables):
    """Points `reference` at an image that runs a shell script."""
    host, _, rest = reference.partition("/")
    repository, _, tag = rest.partition(":")
    base = f"http://{host}/v2/{repository}"

    def put(url, media_type, data):
        urlopen(Request(url, data, {"Content-Type": media_type}, method="PUT"), timeout=60).close()

    def upload(kind, data):
        with urlopen(Request(f"{base}/blobs/uploads/", method="POST"), timeout=60) as response:
            put(f"{response.headers['Location']}&digest={digest(data)}", "application/octet-stream", data)
        return {"mediaType": f"{MEDIA_TYPE}.{kind}", "size": len(data), "digest": digest(data)}

    layer_digest, layer = busybox_layer()
    config = {
        "architecture": ARCHITECTURE,
        "os": "linux",
        "config": {
            "Cmd": ["/bin/busybox", "sh", "-c", f"/bin/busybox --install -s /bin\n{script}"],
            "Env": ["PATH=/bin", *(f"{name}={value}" for name, value in variables.items())],
        },
        "rootfs": {"type": "layers", "diff_ids": [layer_digest]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA_TYPE}.distribution.manifest.v2+json",
        "config": upload("container.image.v1+json", json.dumps(config).encode()),
        "layers": [upload("image.rootfs.diff.tar.gzip", layer)],
    }
    put(f"{base}/manifests/{tag}", manifest["mediaType"], json.dumps(manifest).encode())
