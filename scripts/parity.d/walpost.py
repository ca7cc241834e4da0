"""walpost with the configuration that `import-debezium` makes of a connector's."""

import json
import os
import subprocess
from contextlib import AbstractContextManager
from pathlib import Path

from connect import Worker, free_port, running
from servers import LIMIT, Failure

# The exit code of `import-debezium` when no configuration gives the connector's records.
REFUSED = 3


class Walpost:
    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.file, self.log = folder, folder / "walpost.toml", folder / "walpost.log"
        # Servers come from the imported file alone.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("WALPOST_", "KAFKA_", "DATABASE_URL"))}
        self.env["WALPOST_HTTP__LISTEN"] = f"127.0.0.1:{free_port()}"

    def line(self, *arguments: str) -> list[str]:
        return [os.environ["PARITY_WALPOST"], "--config", str(self.file), *arguments]

    def command(self, *arguments: str, codes: tuple[int, ...] = (0,), seconds: int = LIMIT) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(self.line(*arguments), env=self.env, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8", timeout=seconds,
                              check=False)
        with self.log.open("a", encoding="utf-8") as log:
            log.write(f"$ walpost {' '.join(arguments)}\n{done.stdout}{done.stderr}")
        if done.returncode not in codes:
            raise Failure(f"walpost {' '.join(arguments)} exited with {done.returncode}; see {self.log}")
        return done

    def import_connector(self, config: dict[str, str], worker: Worker) -> bool:
        """Writes the configuration. Returns False if the import reports that records would differ."""
        connector = self.folder / "connector.json"
        connector.write_text(json.dumps({"name": self.folder.name, "config": config}, indent=2))
        done = self.command("import-debezium", str(connector), "--worker", str(worker.file), codes=(0, REFUSED))
        self.file.write_text(done.stdout, "utf-8")
        # The import prints no password, and asks for a file with it.
        if "database.password" in config:
            password = self.folder / "password"
            password.touch(0o600)
            password.write_text(config["database.password"])
            self.env["WALPOST_POSTGRES__PASSWORD_FILE"] = str(password)
        return done.returncode == 0

    def started(self, *arguments: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        return running(self.line(*arguments), self.log, self.env)
