"""Gives walpost the configuration that `import-debezium` makes of a connector's."""

import json

from connect import Worker
from harness.processes import Walpost

# The exit code of `import-debezium` when no configuration gives the connector's records.
REFUSED = 3


def import_connector(walpost: Walpost, config: dict[str, str], worker: Worker) -> bool:
    """Writes the configuration. Returns False if the import reports that records would differ."""
    connector = walpost.folder / "connector.json"
    connector.write_text(json.dumps({"name": walpost.folder.name, "config": config}, indent=2))
    done = walpost.command("import-debezium", str(connector), "--worker", str(worker.file), codes=(0, REFUSED))
    walpost.file.write_text(done.stdout, "utf-8")
    # The import prints no password, and asks for a file with it.
    if "database.password" in config:
        password = walpost.folder / "password"
        password.touch(0o600)
        password.write_text(config["database.password"])
        walpost.env["WALPOST_POSTGRES__PASSWORD_FILE"] = str(password)
    return done.returncode == 0
