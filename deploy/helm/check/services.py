"""What the chart expects around it: bitcoind, Postgres, signers, a shop, and the Secrets of cert-manager and CloudNativePG."""

import json
import os
import pwd
import secrets
import shutil
import threading
from base64 import b64encode
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from container import Container
from control_plane import NAMESPACE, Json, put_secret
from network import Member, Network
from operator_steps import hand_over
from system import demand, log_of, run, spawn, until, write

BITCOIND, DATABASE, CLUSTER = "10.0.2.1", "10.0.3.1", "10.244.0.3"
AUTHORITY = "us/holdfast-setup/authority"
WEBHOOK = "10.0.4.1", 8080
NEW_KEY = [
    "openssl",
    "req",
    "-x509",
    "-newkey",
    "ec",
    "-pkeyopt",
    "ec_paramgen_curve:P-256",
    "-noenc",
    "-config",
    "/dev/null",
]


class Bitcoind:
    def __init__(self, network: Network, program: str) -> None:
        network.add_address(BITCOIND)
        network.names["chain.example"] = BITCOIND
        password = secrets.token_hex()
        settings = f"[regtest]\nrpcuser=holdfast\nrpcpassword={password}\nrpcbind={BITCOIND}\nrpcallowip=10.0.0.0/8\nlisten=0\ndnsseed=0\n"
        write("bitcoind/bitcoin.conf", settings)
        write("bitcoind/curl", f'user = "holdfast:{password}"\n')
        self.password = password
        spawn("bitcoind", program, "-regtest", "-datadir=bitcoind")
        until("bitcoind", lambda: self.mine(1))

    def call(self, method: str, *params: object) -> Any:
        command = ["curl", "--fail", "--noproxy", "*", "--config", "bitcoind/curl", "--data", "@-", f"{BITCOIND}:18443"]
        return json.loads(run(*command, stdin=json.dumps({"method": method, "params": params})))["result"]

    def mine(self, blocks: int, to: str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080") -> Any:
        return self.call("generatetoaddress", blocks, to)


class Postgres:
    """One primary with a synchronous standby. It serves as db.example, and under the names of a CloudNativePG Cluster."""

    def __init__(self, network: Network, cluster: Json) -> None:
        name, spec = cluster["metadata"]["name"], cluster["spec"]
        service = f"{name}-rw.{NAMESPACE}.svc"
        network.add_address(DATABASE)
        network.add_address(CLUSTER)
        network.names.update({"db.example": DATABASE, f"{service}.cluster.local": CLUSTER})
        network.members.append(Member(CLUSTER, {"cnpg.io/cluster": name}))
        self._start(f"DNS:db.example,DNS:{service}", spec["postgresql"])

        self.authority = Path("postgres/ca.crt").read_text()
        initdb = spec["bootstrap"]["initdb"]
        put_secret(f"{name}-app", {"password": self.create(initdb["database"], initdb["owner"])})
        put_secret(f"{name}-ca", {"ca.crt": self.authority, "ca.key": Path("postgres/ca.key").read_text()})

    def _start(self, names: str, settings: Json) -> None:
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda it: int(it.parent.name))
        folder, owner = Path("postgres").resolve(), pwd.getpwnam("postgres").pw_uid
        folder.mkdir()
        os.chown(folder, owner, -1)
        run(programs / "initdb", "--no-sync", "--data-checksums", "-EUTF8", "postgres/primary", user="postgres")
        authority = ["-subj", "/CN=ca", "-addext", "basicConstraints=critical,CA:TRUE"]
        run(*NEW_KEY, *authority, "-keyout", "postgres/ca.key", "-out", "postgres/ca.crt")
        server = [
            "-subj",
            "/CN=db",
            "-addext",
            f"subjectAltName={names}",
            "-CA",
            "postgres/ca.crt",
            "-CAkey",
            "postgres/ca.key",
        ]
        run(*NEW_KEY, *server, "-keyout", "postgres/primary/server.key", "-out", "postgres/primary/server.crt")
        os.chown("postgres/primary/server.key", owner, -1)
        rules = "local all all trust\nlocal replication all trust\nhostssl all all all scram-sha-256\n"
        write("postgres/primary/pg_hba.conf", rules, owner)
        synchronous = settings["synchronous"]
        parameters = {
            **settings["parameters"],
            "synchronous_standby_names": f"{synchronous['method']} {synchronous['number']} (*)",
            "listen_addresses": f"{DATABASE},{CLUSTER}",
            "ssl": "on",
            "ssl_min_protocol_version": "TLSv1.3",
        }
        options = [f"--{name}={value}" for name, value in parameters.items()]
        spawn("primary", programs / "postgres", "-D", "postgres/primary", "-k", folder, *options, user="postgres")
        until("Postgres", lambda: self.sql("SELECT 1"))
        copy = ["--host", str(folder), "--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        run(programs / "pg_basebackup", *copy, "--pgdata=postgres/standby", user="postgres")
        spawn("standby", programs / "postgres", "-D", "postgres/standby", "-k", "", "-h", "127.0.0.1", user="postgres")

    def create(self, database: str, owner: str) -> str:
        password = secrets.token_hex()
        self.sql(f"CREATE ROLE {owner} LOGIN PASSWORD '{password}'; CREATE DATABASE {database} OWNER {owner};")
        return password

    def sql(self, text: str, database: str = "postgres") -> str:
        host = Path("postgres").resolve()
        return run(
            "psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", "--host", host, "--username=postgres", database, stdin=text
        )


class Signer:
    """The signer's image, as its own user and with its default command, on a host outside the cluster."""

    def __init__(
        self, network: Network, release: str, number: int, guard: Postgres | None = None, prefix: str = ""
    ) -> None:
        self.name, self.address = f"signer-{number}", f"10.0.1.{number}"
        network.add_host(self.name, self.address)
        network.names[f"{self.name}.example"] = self.address
        network.update()
        # Like a named volume, the data folder starts as a copy of the image's.
        run("cp", "--archive", "images/holdfast-signer/rootfs/var/lib/holdfast-signer", f"{self.name}-data")
        self.container = Container(
            f"{prefix}holdfast-signer",
            self.name,
            read_only={"/etc/holdfast": self.name},
            writable={"/var/lib/holdfast-signer": f"{self.name}-data"},
        )
        hand_over(release, f"{self.name}.example", self.name)
        if guard:
            guard.sql("CREATE ROLE holdfast_guard; ALTER DATABASE holdfast_guard OWNER TO holdfast_guard;")
            schema = replace(self.container, args=["guard", "schema"]).run()
            guard.sql(f"SET ROLE holdfast_guard;\n{schema}", "holdfast_guard")
        replace(self.container, args=["init"]).run()
        self.pins = replace(self.container, args=["pins"]).run()
        self.reserve = replace(self.container, args=["reserve", "address"]).run().strip()
        self.start()
        until(f"{self.name} to confine itself", lambda: " confined " in log_of(self.name), 60)

    def start(self) -> None:
        self.process = self.container.start()

    def stop(self) -> None:
        self.process.terminate()
        demand(self.process.wait(20) == 0, f"{self.name} failed after SIGTERM")


class Shop:
    """A pod that may call the gateways, and the receiver of their webhook."""

    def __init__(self, network: Network) -> None:
        self.secret = f"whsec_{b64encode(secrets.token_bytes()).decode()}"
        self.events: list[Json] = []
        events = self.events

        class Receiver(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                events.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                self.send_response_only(204)
                self.end_headers()

        network.add_address(WEBHOOK[0])
        network.names["shop.example"] = WEBHOOK[0]
        network.add_pod("shop", {"app": "shop"})
        threading.Thread(target=ThreadingHTTPServer(WEBHOOK, Receiver).serve_forever, daemon=True).start()


def fulfil(certificate: Json) -> None:
    """Puts into a certificate only what the Certificate asks for, as cert-manager does."""
    spec = certificate["spec"]
    names = [f"URI:{it}" for it in spec["uris"]] + [f"DNS:{it}" for it in spec.get("dnsNames", [])]
    usages = [it.replace(" auth", "Auth") for it in spec["usages"] if it.endswith(" auth")]
    Path("issued").mkdir(exist_ok=True)
    run(
        *[
            *NEW_KEY,
            "-subj",
            f"/CN={spec['commonName']}" if "commonName" in spec else "/",
            "-CA",
            f"{AUTHORITY}/ca.pem",
            "-CAkey",
            f"{AUTHORITY}/ca.key",
            "-days",
            str(int(spec["duration"][:-1]) // 24),
        ],
        *["-addext", f"subjectAltName=critical,{','.join(names)}", "-addext", f"extendedKeyUsage={','.join(usages)}"],
        *["-keyout", "issued/it.key", "-out", "issued/it.pem"],
    )
    put_secret(spec["secretName"], collect("it"))


def collect(stem: str) -> dict[str, str]:
    paths = {"tls.crt": f"issued/{stem}.pem", "tls.key": f"issued/{stem}.key", "ca.crt": f"{AUTHORITY}/ca.pem"}
    content = {key: Path(path).read_text() for key, path in paths.items()}
    shutil.rmtree("issued")
    return content
