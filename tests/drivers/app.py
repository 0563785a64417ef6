"""An application with psycopg or asyncpg at their default settings, for ci/tests/router.

    app.py psycopg|asyncpg URL

For each transaction it prints the time in milliseconds, the number of its row, and `ok`, a SQLSTATE or `closed`.
"""
import asyncio
import itertools
import sys
import time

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


with_psycopg() if driver == "psycopg" else asyncio.run(with_asyncpg())
