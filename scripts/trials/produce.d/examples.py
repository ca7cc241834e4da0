"""Takes the examples from docs/how-to/produce.md and docs/examples, and builds each into a writer.

A writer connects by the PG… variables. It reads one call on each line: payment, order, cents and traceparent, separated
by tabs. It answers each with a line: the example's result, or `error` and the SQLSTATE.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from harness.checks import expect

HERE = Path(__file__).parent
DOCS = HERE.parents[2] / "docs"
PAGE = (DOCS / "how-to/produce.md").read_text(encoding="utf-8")
FILES = {"python": "payments.py", "java": "Payments.java", "go": "payments.go", "typescript": "payments.ts"}
# Seconds. Go's first build compiles its standard library.
BUILD_LIMIT = 600


def block(language: str) -> str:
    """Returns the page's code in this language, or that of the file that the page links to."""
    if language in ("java", "go", "typescript"):
        return (DOCS / "examples" / FILES[language]).read_text(encoding="utf-8")
    found: list[str] = re.findall(f"^```{language}\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
    expect(len(found) == 1, f"docs/how-to/produce.md has {len(found)} blocks of {language} instead of one")
    return found[0]


def with_emit(code: str) -> str:
    """Replaces the INSERT into the outbox by the page's call of walpost.emit."""
    code, count = re.subn("INSERT INTO outbox [^`]*", block("text"), code)
    expect(count == 1, f"the example has {count} INSERTs into the outbox instead of one")
    return code


def build(language: str, code: str, folder: Path) -> list[str]:
    """Builds a writer in this folder, and returns the command that starts it there."""
    shutil.copytree(HERE / language, folder, dirs_exist_ok=True)
    (folder / FILES[language]).write_text(code, encoding="utf-8")

    def compile_with(*command: str) -> None:
        done = subprocess.run(command, cwd=folder, capture_output=True, encoding="utf-8", timeout=BUILD_LIMIT, check=False)
        expect(done.returncode == 0, f"{command[0]} exited with {done.returncode}:\n{done.stdout}{done.stderr}")

    match language:
        case "python":
            return [sys.executable, "-X", "utf8", "writer.py"]
        case "java":
            driver = os.environ["PRODUCE_JDBC"]
            compile_with("javac", "-cp", driver, "Payments.java", "Writer.java")
            return ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{driver}:.", "Writer"]
        case "go":
            # The flags of the receiver's test in tests/it, so that both share one build of the standard library.
            compile_with("go", "build", "-buildvcs=false", "-gcflags=all=-N -l -dwarf=false", "-o", "writer", ".")
            return [str(folder / "writer")]
        case _:
            (folder / "node_modules").symlink_to(os.environ["PRODUCE_NODE_MODULES"])
            compile_with("node_modules/.bin/tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022", "writer.ts")
            return ["node", "writer.js"]
