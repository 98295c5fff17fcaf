"""The relay accepts the database URL that the application uses."""

import sqlite3
import traceback
from contextlib import closing

import psycopg
import psycopg2
import pytest
import sqlalchemy
from psycopg.conninfo import conninfo_to_dict

from tests.integration.cluster.processes import tq_within
from tq.contrib.outbox import create_tables, postgresql
from tq.contrib.outbox.tables import redact_url
from tq.errors import ConfigError

SECRET = "Hunter2"


@pytest.fixture(params=[psycopg, psycopg2], ids=lambda driver: driver.__name__)
def relay_parameters(request, monkeypatch):
    """Return a function that gives the parameters with which the relay connects to a URL."""

    def find(url):
        seen = {}

        def connect(**parameters):
            seen.update(parameters)
            raise request.param.OperationalError

        monkeypatch.setattr(postgresql, "_import_driver", lambda: request.param)
        monkeypatch.setattr(request.param, "connect", connect)
        with pytest.raises(ConfigError, match="cannot access"):
            create_tables(url)
        own = ("client_encoding", "connect_timeout", "prepare_threshold")
        return {name: value for name, value in seen.items() if name not in own}

    return find


def driver_parameters(url):
    """Return what SQLAlchemy passes to psycopg2 for a URL."""
    parsed = sqlalchemy.make_url(url).set(drivername="postgresql+psycopg2")
    return {name: str(value) for name, value in parsed.get_dialect()().create_connect_args(parsed)[1].items()}


@pytest.mark.parametrize("scheme", ["postgresql", "postgresql+psycopg", "postgresql+asyncpg"])
@pytest.mark.parametrize(
    "rest",
    [
        "app@db/shop",
        "app:pw@db:6432/shop?sslmode=require",
        "app:pw@[::1]:6432/shop",
        *(
            f"app:{password}@db/shop"
            for password in ("a/b", "/ab", "/a?b", "12/b", "5%", "%zz%41", "a b", "a+b", "a:b?c#d&e=f")
        ),
        "app:p%40ss%2F@db/shop",
        "app@server:pw@db/shop",
        "app@db/my shop",
        "app@db/shop?",
        "app@db/shop?sslmode=require&&application_name=50%",
        "app@/shop?host=/run/postgresql",
        "app@/shop?host=/cloudsql/project:region:instance",
        "app@/shop?host=::1",
        "app@/shop?host=db:6432",
        "app@/shop?host=db%3A6432",
        "app@/shop?host=a:5432&host=b:5433&target_session_attrs=read-write",
        "app@/shop?host=a&host=b:5433",
        "app@/shop?host=a:5432&host=/run/postgresql:5433",
        "app@/shop?host=a,b&port=5432,5433",
        "app@db/shop?options=-csearch_path=jobs",
        "app@db/shop?options=-c search_path=jobs",
        "app@db/shop?options=-c+search_path%3Djobs",
        "app@db/shop?options=-csearch_path%3Djobs+-cTimeZone%3DEtc%2FGMT%2B3",
        "app@db/shop?options=--search_path%3Djobs+--lock_timeout%3D5",
    ],
)
def test_the_relay_connects_as_sqlalchemy_does(scheme, rest, relay_parameters):
    url = f"{scheme}://{rest}"
    assert relay_parameters(url) == driver_parameters(url)


def test_a_url_that_sqlalchemy_has_written_is_read_back(tmp_path, relay_parameters):
    (certificate := tmp_path / "root ca.pem").touch()
    query = {"options": "-c search_path=jobs -c TimeZone=Etc/GMT+3", "sslrootcert": str(certificate)}
    url = sqlalchemy.URL.create("postgresql+psycopg", "a@b", " p@ +/%:? ", "db", 6432, "shop", query)
    text = url.render_as_string(hide_password=False)
    assert relay_parameters(text) == driver_parameters(text)


@pytest.mark.parametrize(
    ("url", "equivalent"),
    [
        ("+asyncpg://app@db/shop?prepared_statement_cache_size=0&ssl=require", "app@db/shop?sslmode=require"),
        ("+asyncpg://app@db/shop?async_fallback=True&statement_cache_size=0", "app@db/shop"),
        ("+asyncpg://app@db?database=shop&ssl=verify_full", "app@db/shop?sslmode=verify-full"),
        ("+psycopg://app@db/shop?prepare_threshold=0", "app@db/shop"),
        ("+psycopg://app@/shop?host=a&host=b", "app@a,b/shop"),
        ("+pg8000://app@/shop?unix_sock=/cloudsql/p:r:i/.s.PGSQL.5432", "app@/shop?host=/cloudsql/p:r:i&port=5432"),
    ],
)
def test_the_parameters_of_other_drivers_are_translated(url, equivalent, relay_parameters):
    expected = {name: value for name, value in conninfo_to_dict(f"postgresql://{equivalent}").items() if value != ","}
    assert relay_parameters(f"postgresql{url}") == expected


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app@db/shop?password=a+b&application_name=c+d",
        "postgresql+psycopg://app@db/shop?password=a+b&sslrootcert=/no/c++/ca.pem",
        "postgresql://app@db/shop?options=-c%20TimeZone%3DEtc/GMT+3",
        "postgresql://app@db/shop?options=-cTimeZone%3D+3",
        "postgresql://app@a:5432,b:5433/shop",
        "postgresql://app@/shop?host=a&host=b",
        "postgresql://app@%2Frun%2Fpostgresql/shop",
        "postgresql://db:5432/shop?user=app@server",
        "postgresql://db:5432/my@shop",
        "postgresql://",
    ],
)
def test_a_url_that_libpq_can_use_keeps_its_meaning(url, relay_parameters):
    assert relay_parameters(url) == conninfo_to_dict(url.replace("+psycopg", ""))


@pytest.mark.parametrize(
    ("url", "named"),
    [
        (f"postgresql+asyncpg://app:{SECRET}@/shop?host=/no&direct_tls=true", "`direct_tls`"),
        (f"postgresql://app:{SECRET}@/shop?host=/no&application_name=a+b", "%20"),
        (f"postgresql://app@/shop?host=/no&password=a&{SECRET}=b", "Percent-encode"),
        (f"postgresql://app:a@b?{SECRET}=c@/shop?host=/no", "Percent-encode"),
        (f"postgresql://db:port/shop?password=a@{SECRET}", "Percent-encode"),
        (f"postgresql://app:a/{SECRET}@/shop?host=/no", "/no"),
        ("sqlite:///:memory:?timeout=5", "in memory"),
        ("sqlite:///file:shop?mode=memory&cache=shared&uri=true", "in memory"),
        ("sqlite:///file:/no/shop.db?mode=ro&uri=true", "`mode`"),
        ("sqlite:///file:/no/shop.db?vfs=unix-dotfile&uri=true", "`vfs`"),
        ("sqlite:///file:/no/shop.db?nolock=1&uri=true", "`nolock`"),
        ("sqlite:////no/shop.db?timeout=5", "'/no/shop.db'"),
    ],
)
def test_an_unusable_url_is_explained_without_its_password(url, named):
    with pytest.raises(ConfigError) as raised:
        create_tables(url)
    assert named in str(raised.value)
    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("login", [f"app:a/{SECRET}", f"app:12/{SECRET}", f"app@server:{SECRET}"])
def test_a_password_that_only_sqlalchemy_can_read_is_not_shown(login):
    assert SECRET not in redact_url(f"postgresql+psycopg://{login}@db/shop")


@pytest.mark.parametrize(
    "location",
    [
        "shop.db",
        "shop.db?timeout=30&check_same_thread=false",
        "{directory}/shop.db?isolation_level=IMMEDIATE",
        "my shop.db?",
        "my%20shop.db",
        "my+shop%.db",
        "shop.db?uri=true",
        "file:shop.db?uri=true&mode=rwc&cache=shared",
        "file:{directory}/my%20shop.db?uri=true",
        "file://{directory}/shop.db?uri=True&timeout=5",
    ],
)
def test_the_relay_opens_the_file_that_sqlalchemy_does(location, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    url = "sqlite:///" + location.format(directory=tmp_path)
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders (id)")
    create_tables(url)
    assert {"orders", "tq_outbox"} <= set(sqlalchemy.inspect(engine).get_table_names())
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize(
    ("location", "existing", "expected"),
    [
        ("shop.db?timeout=30", [], "shop.db"),
        ("shop.db?timeout=30", ["shop.db?timeout=30"], "shop.db?timeout=30"),
        ("shop.db?timeout=30", ["shop.db?timeout=30", "shop.db"], "shop.db?timeout=30"),
        ("a%20b.db?timeout=30", ["a%20b.db"], "a%20b.db"),
        ("what?.db", [], "what?.db"),
        ("feature%2Fx/shop.db", ["feature%2Fx/other"], "feature%2Fx/shop.db"),
    ],
)
def test_a_literal_file_name_keeps_its_meaning(location, existing, expected, tmp_path, caplog):
    for name in existing:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    create_tables(f"sqlite:///{tmp_path}/{location}")
    with closing(sqlite3.connect(tmp_path / expected)) as database:
        assert database.execute("SELECT count(*) FROM tq_outbox").fetchone() == (0,)
    assert len(caplog.records) == (len(existing) > 1)


@pytest.mark.parametrize(
    "address",
    [
        f"postgresql://app:{SECRET}@db/shop",
        f"postgresql+asyncpg://app:a/b@ '\"\\{SECRET}@db/shop",
        f"postgresql://db/shop?password={SECRET}&sslmode=require",
        f"host=db password='a {SECRET}'",
    ],
)
@pytest.mark.parametrize("command", ["{}", "worker tasks {} --outbox", "worker tasks -c {}", "events --kind {}"])
def test_no_usage_error_contains_a_password(command, address):
    done = tq_within(*(word.format(address) for word in command.split()), brokers="127.0.0.1:1")
    assert done.returncode == 2
    assert SECRET.lower() not in (done.stdout + done.stderr).lower()


@pytest.mark.parametrize(
    ("query", "mode"), [("ssl=require", "require"), ("port=1&ssl=verify-full", "verify-full"), ("ssl=true", "require")]
)
def test_the_tls_mode_reaches_the_driver(query: str, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    modes: list[str] = []

    def connect(*, sslmode: str, **_parameters: object) -> None:
        modes.append(sslmode)
        raise psycopg.OperationalError

    monkeypatch.setattr(psycopg, "connect", connect)
    with pytest.raises(ConfigError):
        create_tables(f"postgresql+asyncpg://shop@127.0.0.1:1/shop?{query}")
    assert modes == [mode]
