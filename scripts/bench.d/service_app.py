"""The application that gunicorn serves in `scripts/bench service`. A POST takes a fixed time, and a GET none."""

import os
import time
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


def create(seconds: float, tally: str) -> WSGIApplication:
    """Each POST adds a byte to the file `tally`, even if its caller has left."""
    file = os.open(tally, os.O_WRONLY | os.O_APPEND)

    def answer(request: WSGIEnvironment, respond: StartResponse) -> list[bytes]:
        if request["REQUEST_METHOD"] == "POST":
            request["wsgi.input"].read()
            time.sleep(seconds)
            os.write(file, b".")
        respond("204 No Content", [])
        return []
    return answer
