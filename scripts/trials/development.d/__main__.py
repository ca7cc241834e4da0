"""Runs the steps for scripts/trials/development, which says in its environment where the servers are."""

from contextlib import ExitStack

from harness.checks import exit_with, wait_until
from harness.database import on_server
from harness.processes import Walpost
from project import Project, block

MANAGE = """import sys
import django.conf, django.core.management
from os import environ
database = {"ENGINE": "django.db.backends.postgresql", "NAME": environ["PGDATABASE"]}
django.conf.settings.configure(INSTALLED_APPS=["shop"], DATABASES={"default": database})
django.core.management.execute_from_command_line(sys.argv)
"""

# Without a row, so that the test needs both parts of the migration.
SHOP = """from django.db import connection

def place_order(number, article):
    with connection.cursor() as cursor:
        cursor.execute("SELECT walpost.emit('order', %s, 'OrderPlaced', jsonb_build_object('article', %s::text))", [str(number), article])
"""

ALEMBIC = """from alembic import context
from sqlalchemy import create_engine
from payments import Base

with create_engine("postgresql+psycopg://").connect() as connection:
    context.configure(connection=connection, target_metadata=Base.metadata)
    with context.begin_transaction():
        context.run_migrations()
"""


def passed(step: str) -> None:
    print(f"ok      {step}", flush=True)


def django(project: Project) -> None:
    name, walpost = project.name, project.walpost
    on_server(f"ALTER ROLE {name} REPLICATION")
    project.configure(walpost, name, name)
    project.write({"manage.py": MANAGE, "shop/__init__.py": SHOP, "shop/migrations/__init__.py": "",
                   "shop/migrations/0001_outbox.py": block("python", "RunSQL"), "test_orders.py": block("python", "TransactionTestCase"),
                   "events.py": block("python", "def published", "testing")})
    project.shell(block("sh", "--print-sql") + "mv outbox.sql shop/migrations; python manage.py migrate; walpost init")
    with project.publishing(walpost, name):
        project.insert("migrated")
        project.expect_published(walpost, name, ["migrated"])
        passed("Django: the migration, then init")
        project.shell("python manage.py test --noinput test_orders")
        project.expect_published(walpost, name, [])
        passed("Django: a test in its own database, beside the publisher")

    project.database.close()
    wait_until("the slot is free", lambda: not on_server("SELECT FROM pg_replication_slots WHERE database = %s AND active", name))
    project.shell(block("sh", "dropdb"))
    with project.publishing(walpost, name):
        project.insert("reset")
        project.expect_published(walpost, name, ["reset"])
        passed("Django: a reset of the database")
        project.database.sql("DROP TABLE public.outbox, public.django_migrations")
        wait_until("the publisher pauses", lambda: not on_server("SELECT FROM pg_replication_slots WHERE database = %s AND active", name))
        project.shell("python manage.py migrate")
        project.insert("cleaned")
        project.shell(block("sh", "walpost recover"))
        wait_until("the publisher continues", lambda: walpost.metric("walpost_role", '"publisher"') == 1)
        project.expect_published(walpost, name, ["cleaned"])
        passed("Django: a reset of the tables")

        staging = Walpost(project.folder, "staging")
        project.configure(staging, name, project.staging)
        project.shell(block("sh", "pg_dump"))
        with project.publishing(staging, project.staging):
            project.insert("copied", "staging")
            project.expect_published(staging, project.staging, ["copied"])
        passed("Django: a staging copy")


def alembic(project: Project) -> None:
    name, walpost, role = project.name, project.walpost, project.publisher_role
    project.configure(walpost, role, name)
    project.write({"alembic.ini": "[alembic]\nscript_location = migrations\nprepend_sys_path = .\npath_separator = os\n", "migrations/env.py": ALEMBIC,
                   "migrations/versions/outbox.py": block("python", "alembic"), "payments.py": block("python", "def pay", "produce"),
                   "shop.sql": block("sql", "CREATE TABLE", "produce")})
    project.shell(block("sh", "--print-sql") + "mv outbox.sql migrations/versions; psql -X -v ON_ERROR_STOP=1 -f shop.sql")
    project.shell("python -m alembic upgrade head", refusal=f"GRANT {role} TO {name}")
    on_server(f"GRANT {role} TO {name}")
    project.shell("python -m alembic upgrade head; walpost init; python -m alembic check")
    passed("Alembic: the migration for another role, then init; autogenerate finds no change")
    on_server(f"REVOKE {role} FROM {name}")
    with project.publishing(walpost, name):
        project.shell("python -m alembic stamp base; python -m alembic upgrade head")
        project.insert("again")
        project.expect_published(walpost, name, ["again"])
        # It refuses a publication that was touched.
        walpost.command("init")
    passed("Alembic: the same migration again, beside the publisher and without its role")


def main() -> bool:
    for steps in django, alembic:
        with ExitStack() as cleanup:
            steps(Project(steps.__name__, cleanup))
    return True


exit_with(main)
