"""Keys and certificates in the forms that common tools write. Each script changes redis.key or redis.crt."""

import base64
import re
import ssl

import pytest
import redis

from daemons import HAYSTACKD, HOST, Cluster, certificate, run, write_config

P256, P384, P521 = (f"ec -pkeyopt ec_paramgen_curve:P-{bits}" for bits in (256, 384, 521))
# Java's keytool writes PKCS #8 without the optional public point.
KEYTOOL = "openssl ec -in redis.key -no_public | openssl pkcs8 -topk8 -nocrypt -out new && mv new redis.key"
VERSION_1 = "openssl req -new -key redis.key -subj /CN=redis | openssl x509 -req -key redis.key -out redis.crt"


def prepare(directory, algorithm, script):
    settings = certificate(directory, algorithm=algorithm)
    run("sh", "-ec", script, cwd=directory, umask=0o077)
    return settings


def check(directory, settings, status):
    config = write_config(directory / "config.toml", founders=[HOST], resp=HOST, **settings)
    return run(HAYSTACKD, "check-config", config, status=status)


@pytest.mark.parametrize(("algorithm", "script"), [(P256, KEYTOOL), (P384, KEYTOOL), (P256, VERSION_1)])
def test_clients_connect(tmp_path, algorithm, script):
    with Cluster(tmp_path, nodes=1, **prepare(tmp_path, algorithm, script)) as cluster:
        tls = {"ssl": True, "ssl_ca_certs": tmp_path / "redis.crt", "ssl_check_hostname": False}
        assert redis.Redis(HOST, cluster.ports[0], **tls).ping()
        end = run("openssl", "x509", "-noout", "-enddate", "-in", tmp_path / "redis.crt").removeprefix("notAfter=")
        assert cluster.metric("resp_certificate_expiry_seconds") == ssl.cert_time_to_seconds(end)


@pytest.mark.parametrize("form", ["-no_public", "-conv_form compressed", "-param_enc explicit"])
def test_other_encodings_of_a_key_are_accepted(tmp_path, form):
    check(tmp_path, prepare(tmp_path, P256, f"openssl ec -in redis.key {form} -out new; mv new redis.key"), 0)


@pytest.mark.parametrize("scalar", [b"\0" + b"\x99" * 32, b"\x11" * 31], ids=["long", "short"])
def test_a_scalar_may_be_encoded_as_an_integer(tmp_path, scalar):
    body = bytes([2, 1, 1, 4, len(scalar)]) + scalar + bytes.fromhex("a00a06082a8648ce3d030107")
    text = base64.b64encode(bytes([0x30, len(body)]) + body).decode()
    (tmp_path / "odd").write_text(f"-----BEGIN EC PRIVATE KEY-----\n{text}\n-----END EC PRIVATE KEY-----\n")
    check(tmp_path, prepare(tmp_path, P256, f"cat odd > redis.key; {VERSION_1}"), 0)


@pytest.mark.parametrize(
    ("algorithm", "script", "problem"),
    [
        (P256, f"{KEYTOOL}; cp other.crt redis.crt", "it is not the key of the first certificate"),
        (P256, f"{KEYTOOL}; cat other.crt redis.crt > new; mv new redis.crt", "but of number 2"),
        (P256, "openssl req -new -key redis.key -subj /CN=redis -out redis.crt", "signing request"),
        (P256, "sed -i 3d redis.crt", "not valid X.509"),
        (f"{P256} -pkeyopt ec_param_enc:explicit", "", "explicit curve parameters"),
        (P521, "", "(ECDSA P-521)"),
        ("rsa:1024", "", "(RSA with 1024 bits)"),
        ("ed448", "", "(Ed448)"),
    ],
)
def test_a_refusal_names_its_cause(tmp_path, algorithm, script, problem):
    certificate(tmp_path, "other", P256)
    assert problem in check(tmp_path, prepare(tmp_path, algorithm, script), 78)


@pytest.mark.parametrize(
    ("setting", "command"),
    [
        ("resp_tls_key", "pkey -in redis.key -outform DER"),
        ("resp_tls_key", "pkey -in redis.key -aes128 -passout pass:secret"),
        ("resp_tls_key", "ec -in redis.key -aes128 -passout pass:secret"),
        ("resp_tls_key", "pkcs12 -export -in redis.crt -inkey redis.key -passout pass:secret"),
        ("resp_tls_cert", "x509 -in redis.crt -outform DER"),
        ("resp_tls_cert", "x509 -in redis.crt -addtrust serverAuth"),
        ("resp_tls_cert", "crl2pkcs7 -nocrl -certfile redis.crt"),
        ("resp_tls_cert", "crl2pkcs7 -nocrl -certfile redis.crt -outform DER"),
    ],
)
def test_the_advised_conversion_works(tmp_path, setting, command):
    settings = prepare(tmp_path, P256, f"openssl {command} -out FILE")
    [advice] = re.findall("`(openssl .*?)`", check(tmp_path, settings | {setting: "FILE"}, 78))
    run(*advice.split(), *(["-passin", "pass:secret"] if "secret" in command else []), cwd=tmp_path)
    check(tmp_path, settings | {setting: "NEW"}, 0)
