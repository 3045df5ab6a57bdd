"""A site with built code and a pulled database, and what its owners do to it. A seed determines the sequence."""

import json
import os
import random
from dataclasses import dataclass, field, replace

from projects import PROJECT_LABEL, SERVICE_LABEL

# Like a real database, it upgrades its files, refuses newer ones, and writes them from a cache of its own. So two
# servers on one volume lose rows.
DATABASE = r"""
[ -z "$REFUSES" ] && [ "$(cat /data/format || echo 0)" -le $VERSION ] || { echo cannot read the files; exit 1; }
grep -qx $VERSION /data/format || sleep $UPGRADE_SECONDS
echo $VERSION >/data/format
mkdir -p /www/cgi-bin; touch /data/rows; cp /data/rows /www/rows
[ -n "$LACKS_CHECK" ] || echo '#!/bin/sh' >/bin/is-ready
cat >/www/cgi-bin/index.cgi <<'END'
#!/bin/sh
[ -z "$QUERY_STRING" ] || { echo $QUERY_STRING >>/www/rows; cp /www/rows /data/next; mv /data/next /data/rows; }
printf 'Content-Type: text/plain\r\n\r\ndb-v%s\n' $VERSION
END
chmod +x /www/cgi-bin/index.cgi /bin/is-ready
exec httpd -f -p 8080 -h /www
"""
# A query is a row to write.
PAGE = r"""#!/bin/sh
# {name}: concurrent builds of equal files would replace each other in the cache.
get() {{ timeout 10 wget -qO- "http://$1:8080/$2"; }}
[ $PASSWORD = right ] && {check_cache} && db=$(get $DB "?$QUERY_STRING") || printf 'Status: 500 Error\r\n'
printf 'Content-Type: text/plain\r\n\r\nweb-v{code} %s\n' $db
"""
DOCKERFILE = "FROM parity:1\nCOPY index.cgi /site/cgi-bin/\n"
FAULTS = ["worker crashes", "wrong password", "migration fails", "database refuses", "database lacks its check"]


@dataclass
class Shop:
    name: str
    published_port: int
    has_uploads: bool
    has_migration: bool
    has_cache: bool = False
    code: int = 1
    port: int = 8080
    database: str = "db"  # The name of its service.
    tag: int = 1
    version: int = 1  # Of the database that must run.
    newest: int = 1  # The version to which the tag points.
    upgrade_seconds: int = 0

    # These apply to one step.
    command: str = ""  # What an operator does before the deploy.
    pulls: bool = False
    has_traffic: bool = False
    fault: str = ""
    is_rolled_back: bool = False
    edits: list = field(default_factory=list)

    def image(self):
        return f"{os.environ['REGISTRY']}/{self.name}-db:{self.tag}"

    def image_variables(self):
        return {
            "VERSION": self.newest,
            "UPGRADE_SECONDS": self.upgrade_seconds,
            "REFUSES": "yes" * (self.fault == "database refuses"),
            "LACKS_CHECK": "yes" * (self.fault == "database lacks its check"),
        }

    def page(self):
        return f"web-v{self.code} db-v{self.version}"

    def source_code(self):
        check_cache = "get cache >/dev/null" if self.has_cache else "true"
        return PAGE.format(name=self.name, code=self.code, check_cache=check_cache)

    def services(self):
        built = {"build": ".", "image": f"{self.name}-app"}
        database = {self.database: {"condition": "service_healthy"}}
        check = {"test": ["CMD", "is-ready"], "interval": "5s", "retries": 2, "start_interval": "1s"}
        services = {
            self.database: {
                "image": self.image(),
                "expose": [8080],
                "volumes": ["data:/data"],
                "healthcheck": check | {"start_period": f"{self.upgrade_seconds + 10}s"},
            },
            "web": {
                **built,
                "command": f"serve {self.port} /site",
                "ports": [f"{self.published_port}:{self.port}"],
                "environment": {"DB": self.database, "PASSWORD": "typo" if self.fault == "wrong password" else "right"},
                "volumes": ["uploads:/uploads"] * self.has_uploads,
                "depends_on": dict(database),
            },
            "worker": {
                **built,
                "command": "false" if self.fault == "worker crashes" else "sleep 9999",
                "depends_on": ["web"],
            },
        }
        if self.has_cache:
            services["cache"] = {"image": "parity:1", "command": "serve 8080", "expose": [8080]}
            services["cache"]["healthcheck"] = check | {"test": ["CMD", "true"], "interval": "1m", "start_period": "1m"}
            services["web"]["depends_on"]["cache"] = {"condition": "service_healthy"}
        if self.has_migration:
            command = "false" if self.fault == "migration fails" else f"wget -qO- http://{self.database}:8080/"
            services["migrate"] = {**built, "command": command, "restart": "no", "depends_on": database}
            services["web"]["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
        return services

    def text(self):
        lines = [f"name: {self.name}", "volumes: {data: {}, uploads: {}}", "services:"]
        for name, keys in self.services().items():
            labels = {PROJECT_LABEL: self.name, SERVICE_LABEL: name}
            keys = {"init": True, "restart": "always", "labels": labels} | keys
            lines += [f"  {name}:", *(f"    {key}: {json.dumps(value)}" for key, value in keys.items() if value)]
        return "\n".join(lines) + "\n"

    def edit(self, edit, number):
        """`number` is higher than every version so far."""
        self.edits.append(edit)
        if edit in ["new code", "toggle the cache"]:
            self.code = number
            self.has_cache ^= edit == "toggle the cache"
        elif edit == "new port":
            self.port += 1
        elif edit == "rename the database":
            self.database = "store" if self.database == "db" else "db"
        elif edit in ["the tag moves", "pull the moved tag"]:
            self.newest = number
            if edit == "pull the moved tag":
                self.pulls, self.version = True, number
        else:
            self.tag = self.version = self.newest = number
            self.upgrade_seconds = {"upgrade": 0, "slow upgrade": 8, "very slow upgrade": 65}[edit]


EDITS = [
    *["new code"] * 4,
    *["toggle the cache", "new port", "the tag moves"] * 3,
    *["rename the database", "pull the moved tag", "upgrade", "slow upgrade"] * 2,
    "very slow upgrade",
]
COMMANDS = ["", "", "", "stop", "stop the worker", "pause", "scale the database", "scale the worker", "rollback"]


def sequence(seed, edits):
    """Yields the versions of a shop."""
    rng = random.Random(seed)
    base = Shop(f"shop{seed}", 28000 + seed % 2000, rng.random() < 0.5, rng.random() < 0.5, edits=["create"])
    yield base
    for number in range(2, 2 + edits):
        shop = replace(base, command="", pulls=False, has_traffic=rng.random() < 0.6, fault="", edits=[])
        if base.fault:
            # The release has halted, and this one goes on.
            shop.edit("upgrade" if base.fault == "database lacks its check" else "new code", number)
        else:
            shop.command = rng.choice(COMMANDS)
            for edit in rng.sample(EDITS, rng.choice([1, 2])):
                shop.edit(edit, number)
            if shop.command not in ["stop", "rollback"] and rng.random() < 0.35:
                shop.fault = rng.choice(FAULTS)
                shop.has_migration |= shop.fault == "migration fails"
                if shop.fault.startswith("database"):
                    shop.edit("upgrade", number)
        shop.edits += [f"{key}: {value}" for key in ["command", "fault", "has_traffic"] if (value := getattr(shop, key))]
        has_upgraded = shop.version != base.version and shop.fault != "database refuses"
        shop.is_rolled_back = bool(shop.fault) and not has_upgraded  # Difference 1.
        yield shop
        if not shop.is_rolled_back:
            base = shop
