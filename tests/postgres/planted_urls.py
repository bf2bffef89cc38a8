"""Generates URLs and connection strings of every backend, valid or not, with a planted word in each secret place."""

import random
from urllib.parse import quote

WORD = "zqxjk"
MARKS = ["", *"/?#@:,;&=%+[]'\"\\ \t\né\udcff", "://", "%40", "%zz", "?token=", " password="]
POSTGRES = ["postgresql://", "postgres://", "POSTGRES://", "postgresql+asyncpg://", "jdbc:postgresql://"]
OTHERS = ["quorate://", "etcd://", "consul://", "zookeeper://"]
WRONG = ["", "//", "postgresql:/", "postgres:", "etcd:", "quorate:", "zk://", "https://", "jdbc:", "prisma+postgres://"]
SECRET_OPTIONS = ["password", "password", "sslpassword", "Password", "PWD", "passwd", "token", "api_key"]
KEY_FILES = [f"-----BEGIN PRIVATE KEY-----\n{WORD}", f"quorate1 cluster {WORD}"]
OPTIONS = ["timeout=5", "label=a", "namespace=a", "timeout=soon", "color=red"]
POSTGRES_OPTIONS = [
    "sslmode=prefer", "schema=planted", "pool=5", "channel_binding=require", "statement_timeout=5s", "user=anna",
    "application_name=a", "sslrootcert=missing", "options=-cgeqo%3Doff", "target_session_attrs=any",
]  # fmt: skip
SERVICE_OPTIONS = ["tls=no", "ca=missing", "near=no", "secret=missing", "sasl=plain", "check_version=no"]
WRAPPERS = ["{}"] * 12 + [" {}\n", '"{}"', "'{}'", "\ufeff{}", "DATABASE_URL={}", "psql '{}'", "{} {}", "{},{}"]


def generate(seed, database_port, closed_port):
    """Return one text. Its addresses are meant to be these two loopback ports, but a malformed text may name others."""
    rng = random.Random(seed)
    form = rng.choice([_url, _url, _url, _url, _keywords, _keywords, _foreign])
    text = form(rng, database_port, closed_port)
    return rng.choice(WRAPPERS).replace("{}", text)


def _secret(rng):
    return WORD + "".join(rng.choice(MARKS) + WORD for _ in range(rng.choice([0, 1, 1, 2])))


def _in_url(rng):
    return quote(_secret(rng), safe="", errors="surrogateescape") if rng.random() < 0.5 else _secret(rng)


def _url(rng, database_port, closed_port):
    scheme = rng.choice(rng.choice([POSTGRES, POSTGRES, OTHERS, OTHERS, WRONG]))
    hosts = [f"127.0.0.1:{database_port if scheme in POSTGRES else closed_port}"]
    hosts += rng.choice([[]] * 6 + [[f"127.0.0.1:{closed_port}"], [""], ["127.0.0.1:port"]])
    user = rng.choice(["", "anna:{}@", "anna:{}@", ":{}@", "{}@" if scheme == "consul://" else "anna@"])
    if ":" in user and rng.random() < 0.05:
        user = user.replace("{}@", f"{WORD}%40")
    options = rng.sample(OPTIONS + (POSTGRES_OPTIONS if scheme in POSTGRES else SERVICE_OPTIONS), rng.randrange(3))
    if "{}" not in user or rng.random() < 0.2:
        secret = f"{rng.choice(SECRET_OPTIONS)}={_in_url(rng)}"
        if rng.random() < 0.1:
            secret = f"{rng.choice(['sslkey', 'key', 'secret'])}={rng.choice([quote, str])(rng.choice(KEY_FILES))}"
        options.insert(rng.randint(0, len(options)), secret)
    path = rng.choice(["", "/", "/postgres", "/postgres"])
    start, separator = rng.choice(["?&"] * 6 + ["??", "?;", "? ", "?,", ";;", "&&", "  "])
    query = start + separator.join(options) if options else ""
    return f"{scheme}{user.replace('{}', _in_url(rng))}{','.join(hosts)}{path}{query}"


def _keywords(rng, database_port, closed_port):
    secret = _secret(rng)
    escaped = "".join(character if character.isalnum() else f"\\{character}" for character in secret)
    value = rng.choice([escaped, f"'{escaped}'", f"'{escaped}'", secret, f"'{secret}", f'"{secret}"'])
    pairs = ["host=127.0.0.1", f"port={database_port}", rng.choice(["user=anna"] * 3 + ["user="]), "dbname=postgres"]
    pairs += [f"{rng.choice(['password', 'password', 'sslpassword'])}{rng.choice(['=', '=', ' = '])}{value}"]
    pairs += rng.sample(OPTIONS + POSTGRES_OPTIONS, rng.randrange(2))
    rng.shuffle(pairs)
    return pairs[0] + "".join(rng.choice([" "] * 20 + ["\n", "\t ", ";", ",", "&", ""]) + pair for pair in pairs[1:])


def _foreign(rng, database_port, closed_port):
    address, secret = f"127.0.0.1:{closed_port}", _secret(rng)
    return rng.choice(
        [
            f"Host=127.0.0.1;Port={closed_port};Username=anna;Password={secret}",
            f"Server={address}; User Id=anna; Pwd={secret};",
            f'{{"host": "{address}", "password": "{secret}"}}',
            f"host: {address}\npassword: {secret}",
            f"PGPASSWORD={secret} psql -h 127.0.0.1",
            f"dbname=postgresql://anna:{WORD}@{address}/postgres",
            f"unix:missing.sock?password={secret}",
        ]
    )
