"""Users, TLS, key rotation, and the checks of their settings."""

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis.exceptions import NoPermissionError

from daemons import HAYSTACKCTL, HAYSTACKD, HOST, TIMEOUT, Cluster, certificate, run, until, write_config


@pytest.fixture
def user(tmp_path):
    """Runs `haystackd user` on the file `users`."""
    return lambda words, **options: run(HAYSTACKD, "user", *words.split(), "--file", tmp_path / "users", **options)


def login(cluster, name, token):
    return redis.from_url(f"redis://{name}:{token}@{HOST}:{cluster.ports[0]}")


def test_user_commands(tmp_path, user):
    token = user("add web --prefix a/ --prefix b/")
    user("add ops --rights read,admin")
    assert token not in (tmp_path / "users").read_text()
    assert user("list") == "ops read,admin\nweb read,write a/ b/"
    assert "exists already" in user("add web", status=2)
    assert "not a pattern" in user("add app --prefix a*", status=2)
    user("remove web")
    assert "no user web" in user("remove web", status=2)
    assert user("list") == "ops read,admin"


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\r"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_users_file_from_another_system(tmp_path, user, encoding, newline):
    user("add web --prefix a/")
    user("add ops")
    users = tmp_path / "users"
    users.write_text(users.read_text(), encoding, newline=newline)
    user("remove ops")
    assert user("list") == "web read,write a/"


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_parses_the_descriptions_of_users(tmp_path, user, protocol):
    token = user("add default --rights read,write,admin")
    user("add web --rights read --db 5 --prefix a/ --prefix b/")
    with Cluster(tmp_path, nodes=1, resp_users="users") as cluster:
        client = redis.Redis(HOST, cluster.ports[0], password=token, protocol=protocol, decode_responses=True)
        assert client.acl_users() == ["default", "web"]
        assert client.acl_list()[0] == "user default on ~* &* alldbs +@all"
        web = client.acl_getuser("web")
        assert (web["enabled"], web["passwords"], web["databases"]) == (True, [], "db=5")
        assert (web["keys"], web["channels"]) == (["%R~a/*", "%R~b/*"], ["&a/*", "&b/*"])
        assert web["categories"] == ["+@all", "-@write"] and "-flushall" in web["commands"]
        assert client.acl_getuser("nobody") is None


def test_rights_and_prefixes(tmp_path, user):
    grants = {"default": "", "web": "--rights read,write,admin --prefix web/", "reader": "--rights read"}
    tokens = {name: user(f"add {name} {flags}") for name, flags in grants.items()}
    with Cluster(tmp_path, cluster_ports=3, partitions=8, resp_users="users") as cluster:
        for name, token in [("", ""), ("web", "wrong"), ("web", tokens["reader"])]:
            with pytest.raises(redis.AuthenticationError):
                login(cluster, name, token).get("web/a")
        default, web, reader = (login(cluster, name, token) for name, token in tokens.items())
        assert run("redis-cli", "-p", cluster.cluster_ports[1], "-a", tokens["default"], "set", "secret", 1) == "OK"
        assert web.set("web/a", 1) and reader.mget("web/a", "secret") == [b"1", b"1"]
        for client, command in [
            (web, "GET secret"),
            (web, "MSET web/a 2 secret 2"),
            (web, "COPY secret web/b"),
            (web, "RENAME web/a secret"),
            (web, "WATCH secret"),
            (reader, "INCR web/a"),
            (reader, "GETDEL web/a"),
            (default, "FLUSHDB"),
            (default, "SCRIPT FLUSH"),
        ]:
            with pytest.raises(NoPermissionError):
                client.execute_command(*command.split())
        with pytest.raises(NoPermissionError):
            web.pipeline().incr("web/a").incr("secret").execute()
        for client, key, declared in [(web, "secret", 1), (web, "secret", 0), (reader, "web/a", 1)]:
            with pytest.raises(redis.ResponseError, match="permissions"):
                client.eval("return redis.call('incr', KEYS[1] or ARGV[1])", declared, key)
        assert web.eval("return redis.call('incr', KEYS[1])", 1, "web/a") == 2
        with pytest.raises(NoPermissionError):
            default.pipeline().flushdb().execute()
        with pytest.raises(redis.ResponseError, match="permissions"):
            default.eval("return redis.call('flushdb')", 0)
        assert default.pfadd("seen", 1, 2) and reader.pfcount("seen") == 2
        assert default.getrange("seen", 15, 15) == b"\x80", "a reader must not update the cached estimate"
        assert list(web.scan_iter()) == web.keys() == [b"web/a"] and web.dbsize() == 1 and web.keys("s*") == []
        assert web.flushdb() and default.mget("web/a", "secret") == [None, b"1"]


def test_reload_changes_the_rights_of_open_connections(tmp_path, user):
    users, token = tmp_path / "users", user("add web")
    with Cluster(tmp_path, nodes=1, key_file=None, resp_users="users") as cluster:
        web = login(cluster, "web", token)
        connection = web.client_id()
        valid = users.read_text()
        users.write_text("broken\n")
        cluster.reload("config reload failed")
        assert web.set("a", 1) and cluster.metric("config_reload_failed") == 1

        users.write_text(valid.replace("read,write", "read"))
        cluster.reload()
        with pytest.raises(NoPermissionError):
            web.set("a", 2)
        assert web.get("a") == b"1" and web.client_id() == connection
        assert cluster.metric("config_reload_failed") == 0 and cluster.metric("resp_users") == 1

        user("remove web")
        replacement = user("add web")
        cluster.reload()
        with pytest.raises(redis.ConnectionError):
            web.get("a")
        with pytest.raises(redis.AuthenticationError):
            web.get("a")
        assert login(cluster, "web", replacement).incr("a") == 2
        until(lambda: "failed to authenticate" in cluster.logs[0].read_text())
        assert "set `key_file`" in cluster.logs[0].read_text()


@pytest.mark.parametrize("algorithm", ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256", "ed25519"])
def test_tls(tmp_path, algorithm):
    trusted = tmp_path / "redis.crt"
    with Cluster(tmp_path, nodes=1, cluster_ports=1, **certificate(tmp_path, algorithm=algorithm)) as cluster:
        port = cluster.ports[0]
        client = redis.Redis(HOST, port, ssl=True, ssl_ca_certs=trusted)
        for size in [1, 16383, 16384, 16385, 1 << 20]:
            value = os.urandom(size)
            assert client.pipeline(transaction=False).set("a", value).get("a").get("a").execute()[1:] == [value] * 2
        assert redis.RedisCluster(HOST, cluster.cluster_ports[0], ssl=True, ssl_ca_certs=trusted).set("a", "b")

        with socket.create_connection((HOST, port), TIMEOUT) as plain:
            plain.sendall(b"SET a plaintext\r\n")
            assert b"+OK" not in plain.makefile("rb").read()
        assert run("redis-cli", "-h", HOST, "-p", port, "--tls", "--cacert", trusted, "get", "a") == "b"


def test_certificate_reload(tmp_path):
    with Cluster(tmp_path, nodes=1, **certificate(tmp_path)) as cluster:

        def trusting(name):
            pem = (tmp_path / name).read_text()
            return redis.from_url(f"rediss://{HOST}:{cluster.ports[0]}", ssl_ca_data=pem)

        certificate(tmp_path, "new", days=2)
        established, old, stale, new = map(trusting, ["redis.crt"] * 3 + ["new.crt"])
        connection = established.client_id()
        (tmp_path / "new.crt").replace(tmp_path / "redis.crt")
        cluster.reload("config reload failed")
        assert old.ping()
        (tmp_path / "new.key").replace(tmp_path / "redis.key")
        cluster.reload()
        assert new.ping() and established.client_id() == connection
        with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
            stale.ping()
        until(lambda: cluster.metric("resp_tls_failures_total") > 0)
        assert 1 < (cluster.metric("resp_certificate_expiry_seconds") - time.time()) / 86400 <= 2
        # A short-lived certificate is no reason to warn while it is fresh.
        assert "renew it" not in cluster.logs[0].read_text()


def test_cluster_key_rotation_is_invisible(tmp_path):
    counts, done = {}, threading.Event()

    def count(port):
        client = redis.from_url(f"redis://{HOST}:{port}")
        while not done.is_set():
            assert client.incr(f"{port}:{counts[port] % 10}") == counts[port] // 10 + 1
            counts[port] += 1

    with Cluster(tmp_path, partitions=8) as cluster, ThreadPoolExecutor(3) as pool:
        old = cluster.key_file.read_text()
        new = run(HAYSTACKCTL, "key", "new")
        counts.update(dict.fromkeys(cluster.ports, 0))
        workers = [pool.submit(count, port) for port in cluster.ports]

        def progress():
            goals = {port: counts[port] + 30 for port in counts}
            until(lambda: any(w.done() for w in workers) or all(counts[port] >= goals[port] for port in goals))

        try:
            progress()
            for keys in [(old, new), (new, old), (new,)]:
                cluster.key_file.write_text("\n".join(keys))
                cluster.reload()
                progress()
        finally:
            done.set()
        for worker in workers:
            worker.result()


USERS = {"resp_users": "users"}
TLS = {"resp_tls_cert": "redis.crt", "resp_tls_key": "redis.key"}
WAIVER = {"insecure_resp_without_tls": "yes-i-know"}
EXPOSED = {"resp": "0.0.0.0"}


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({}, None),
        (EXPOSED | USERS | TLS, None),
        (EXPOSED | USERS | WAIVER, None),
        (EXPOSED | TLS, "must authenticate"),
        (EXPOSED | WAIVER, "must authenticate"),
        ({"resp_cluster": "[::]:7379"} | TLS, "must authenticate"),
        (EXPOSED | USERS, "clear text"),
        (EXPOSED | USERS | {"insecure_resp_without_tls": "no"}, "invalid value"),
        ({"resp": 6379}, 'resp = "127.0.0.1:6379"'),
        ({"requirepass": "secret"}, "`resp_password_file`"),
        ({"resp_tls_cert": "redis.key", "resp_tls_key": "redis.crt"}, "found a certificate"),
        ({"resp": "nowhere"}, "invalid address"),
        ({"resp_cluster": "127.0.0.1:6379"}, "another port"),
        ({"resp_cluster": "0.0.0.0:6379"} | USERS | TLS, "another port"),
        ({"resp_timeout": "1min"}, "resp_timeout"),
        ({"resp_users": "absent"}, "haystackd user add"),
        ({"resp_users": "redis.crt"}, "redis.crt:1"),
        ({"resp_users": "."}, "not a regular file"),
        ({"resp_users": "public"}, "chmod o-w"),
        ({"resp_tls_cert": "redis.crt"}, "needs its private key"),
        (TLS | {"resp_tls_cert": "users"}, "expected PEM certificates"),
        (TLS | {"resp_tls_key": "other.key"}, "not the key"),
        (TLS | {"resp_tls_key": "public"}, "chmod o="),
    ],
)
def test_check_config(tmp_path, user, settings, problem):
    user("add web")
    certificate(tmp_path)
    certificate(tmp_path, "other")
    (tmp_path / "public").touch()
    (tmp_path / "public").chmod(0o666)
    config = write_config(tmp_path / "config.toml", founders=[HOST], **{"resp": HOST} | settings)
    output = run(HAYSTACKD, "check-config", config, status=78 if problem else 0)
    assert (problem or ":6379") in output
