"""Fixtures for a real PostgreSQL server. Import both; they skip if it is not installed."""

from uuid import uuid4

import pytest
from tests.support.postgres_server import NoPostgres, postgres_program, running_postgres


def new_database(server_url):
    """Create an empty database, and return its URL for SQLAlchemy."""
    import psycopg  # `make test` does not install it.

    name = f"test_{uuid4().hex}"
    with psycopg.connect(f"{server_url}/postgres", autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return f"{server_url}/{name}".replace("postgresql:", "postgresql+psycopg:")


@pytest.fixture(scope="module")
def postgres_server():
    try:
        postgres_program("initdb")
    except NoPostgres as error:
        pytest.skip(str(error))
    # The test's own temporary directories are not accessible to the server's user.
    with running_postgres("/tmp", fsync=False) as url:
        yield url


@pytest.fixture
def postgres_url(postgres_server):
    return new_database(postgres_server)
