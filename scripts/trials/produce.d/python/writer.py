"""Calls the manual's example for each line of standard input; examples.py describes the lines."""

import runpy
import sys

from sqlalchemy import create_engine
from sqlalchemy.exc import DBAPIError

pay = runpy.run_path("payments.py")["pay"]
engine = create_engine("postgresql+psycopg://")
for line in sys.stdin:
    payment, order, cents, traceparent = line.rstrip("\n").split("\t")
    try:
        print(pay(engine, payment, order, int(cents), traceparent or None), flush=True)
    except DBAPIError as error:
        print("error", getattr(error.orig, "sqlstate", None), flush=True)
