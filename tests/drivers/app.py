"""An application with a driver or a framework at its default settings, for tests/node/clients.

    app.py psycopg|asyncpg|django|sqlalchemy URL

For each transaction it prints the time in milliseconds, the number of its row, and `ok`, a SQLSTATE or `closed`.
"""
import asyncio
import itertools
import sys
import time
from urllib.parse import urlparse

driver, url = sys.argv[1:]
PAUSE = 0.01


def report(number, error=None):
    result = "ok" if error is None else getattr(error, "sqlstate", None) or "closed"
    print(int(time.time() * 1000), number, result, flush=True)


def with_psycopg():
    import psycopg

    connection = None
    for number in itertools.count(1):
        try:
            if connection is None or connection.closed:
                connection = psycopg.connect(url)
            with connection.transaction():
                connection.execute("insert into told values (%s, %s)", (driver, number))
            report(number)
        except psycopg.Error as error:
            report(number, error)
        time.sleep(PAUSE)


async def with_asyncpg():
    import asyncpg

    pool = await asyncpg.create_pool(url, min_size=1)
    for number in itertools.count(1):
        try:
            async with pool.acquire() as connection, connection.transaction():
                await connection.execute("insert into told values ($1, $2)", driver, number)
            report(number)
        except (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError) as error:
            report(number, error)
        await asyncio.sleep(PAUSE)


def keep_writing(write):
    """The frameworks use the retry loops of docs/applications/frameworks.md, so they see no error at all."""
    for number in itertools.count(1):
        write(number)
        report(number)
        time.sleep(PAUSE)


def with_django():
    import django
    from django.conf import settings
    from django.db import models, transaction

    at = urlparse(url)
    login = dict(NAME=at.path[1:], USER=at.username, PASSWORD=at.password, HOST=at.hostname, PORT=at.port)
    settings.configure(DATABASES={"default": dict(ENGINE="django.db.backends.postgresql", **login)})
    django.setup()
    from retry_django import retry

    class Told(models.Model):
        app, number = models.TextField(), models.BigIntegerField(primary_key=True)

        class Meta:
            app_label = db_table = "told"

    def write(number):
        Told.objects.create(app=driver, number=number)
        with transaction.atomic():
            time.sleep(PAUSE)

    # A cursor WITH HOLD, as for each form with a ModelChoiceField.
    list(Told.objects.iterator())
    keep_writing(lambda number: retry(lambda: write(number)))


def with_sqlalchemy():
    from retry_sqlalchemy import retry
    from sqlalchemy import create_engine, exc, orm, text

    def write(session, number):
        session.execute(text("insert into told values (:app, :number)"), dict(app=driver, number=number))
        # An optional step. On one server, its failure leaves the row as it is.
        try:
            with session.begin_nested():
                session.execute(text(f"select pg_sleep({PAUSE})"))
        except exc.DBAPIError:
            pass

    sessionmaker = orm.sessionmaker(create_engine(url, pool_pre_ping=True))
    keep_writing(lambda number: retry(sessionmaker, lambda session: write(session, number)))


asyncio.run(with_asyncpg()) if driver == "asyncpg" else globals()[f"with_{driver}"]()
