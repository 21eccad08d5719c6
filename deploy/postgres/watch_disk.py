"""Makes a primary whose disk is stalled or full give way to a standby. Its argument is Patroni's folder of settings.

Patroni renews its lease for as long as Postgres runs, and a switchover needs the disk. So each data machine probes its
own disk, and the primary resigns if its probe keeps failing while those of all standbys succeed:

1. It suspends Patroni, which would take the lease again: a killed Postgres may live on until its disk answers.
2. It kills Postgres, which then confirms no more commits.
3. It revokes the lease. As after a power failure, the other Patronis elect a standby that has every confirmed commit.
4. When the disk works again, it resumes Patroni, which rewinds Postgres and starts it as a standby.

Only the probe's thread touches the disk, and no step needs this machine's etcd, which shares it.
"""

import errno
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

import psutil  # type: ignore[import-untyped]
import yaml  # type: ignore[import-untyped]

INTERVAL_SECONDS = 0.5
# After this time without a successful probe, we begin to ask the standbys.
LATE_SECONDS = 1.5
# They must be well this many times in a row. Rounds take longer on a slow machine, which so gets more time.
ROUNDS = 6
# Postgres needs this much for the next segment of its log.
MIN_FREE_BYTES = 16 << 20
# Any other error, such as a missing permission, says nothing about the disk.
DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.EUCLEAN)
# Each successful probe touches this file beside Postgres' socket. Postgres rounds its time down to a whole second.
MARK = "disk-works"
POSITION_IF_WELL = f"""
    SELECT pg_last_wal_receive_lsn() FROM pg_stat_file(current_setting('unix_socket_directories') || '/{MARK}')
    WHERE pg_is_in_recovery() AND modification > clock_timestamp() - interval '2.5 s'"""


def main() -> None:
    machine = Machine(sys.argv[1])
    disk = Disk(machine.data.parent, machine.sockets / MARK)
    prober = threading.Thread(target=disk.keep_probing, daemon=True)
    prober.start()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        watch(machine, disk, prober)
    finally:
        # If this service stays stopped, nobody else would resume Patroni.
        machine.signal_patroni(signal.SIGCONT)


def watch(machine: "Machine", disk: "Disk", prober: threading.Thread) -> None:
    # An earlier run may have left Patroni suspended.
    may_be_suspended = True
    while True:
        feed_watchdog()
        time.sleep(INTERVAL_SECONDS)
        # Without probes, a good disk would look stalled.
        if not prober.is_alive():
            sys.exit("the disk probe has crashed: exiting, so that systemd restarts this service")
        if disk.works():
            if may_be_suspended:
                machine.signal_patroni(signal.SIGCONT)
                may_be_suspended = False
        elif lease := lease_to_give_up(machine, disk):
            may_be_suspended = True
            machine.signal_patroni(signal.SIGSTOP)
            for process in machine.postgres_processes():
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            # If etcd does not answer, the lease expires.
            machine.ask_etcd("lease/revoke", {"ID": lease})
            log(f"gave up the primary's role, and suspended Patroni: repair the disk of {disk.folder}")


def lease_to_give_up(machine: "Machine", disk: "Disk") -> str | None:
    """Returns the leader's lease if this machine holds it, and its disk is the only one that keeps failing."""
    if disk.error not in (None, *DISK_ERRORS):
        return None
    worked_at = disk.worked_at
    first = machine.standby_positions()
    if first is None:
        return None
    for _ in range(ROUNDS):
        feed_watchdog()
        time.sleep(INTERVAL_SECONDS)
        positions = machine.standby_positions()
        if positions is None or disk.worked_at != worked_at:
            return None
        # Standbys get only what the primary has flushed, so the disk is just slow. A full one still takes some writes.
        if positions != first and disk.error not in DISK_ERRORS:
            return None
    lease = machine.lease_if_replaceable()
    # A Postgres that we cannot find would go on confirming commits beside the new primary.
    if lease and not machine.postgres_processes():
        log(f"cannot give up the primary's role, because no Postgres runs in {machine.data}: repair the disk")
        return None
    return lease if disk.worked_at == worked_at and not disk.works() else None


class Disk:
    def __init__(self, folder: Path, mark: Path) -> None:
        self.folder = folder
        self.mark = mark
        self.worked_at: float | None = None
        self.error: int | None = None

    def works(self) -> bool:
        return self.worked_at is not None and time.monotonic() - self.worked_at < LATE_SECONDS

    def keep_probing(self) -> None:
        while True:
            try:
                self.probe()
            except OSError as error:
                if error.errno != self.error:
                    log(f"cannot write to {self.folder}: {error}")
                self.error = error.errno
            else:
                self.worked_at = time.monotonic()
                self.error = None
                # The folder is missing until Patroni has started.
                with suppress(OSError):
                    self.mark.touch()
            time.sleep(INTERVAL_SECONDS)

    def probe(self) -> None:
        if shutil.disk_usage(self.folder).free < MIN_FREE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        # Like a commit, this overwrites a block, and so does not wait for the file system's journal.
        file = os.open(self.folder / "disk-probe", os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(file, os.urandom(4096))
            os.fdatasync(file)
        finally:
            os.close(file)


class Machine:
    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.settings = yaml.safe_load(Path(folder, "10-holdfast.yml").read_text())
        postgres = self.settings["postgresql"]
        self.data = Path(postgres["data_dir"]).resolve()
        self.sockets = Path(postgres["parameters"]["unix_socket_directories"])
        host, self.port = postgres["connect_address"].split(":")
        self.other_etcds = [one for one in self.settings["etcd3"]["hosts"] if not one.startswith(f"{host}:")]
        cluster = dict(line.split("=", 1) for line in Path(folder, "../machine.conf").read_text().splitlines())
        # A voter comes last.
        self.standbys = [one.split(":")[0] for one in self.other_etcds[: int(cluster["data_machines"]) - 1]]

    def standby_positions(self) -> list[bytes] | None:
        """Returns how much of the log the other data machines have, if each is a standby whose disk works.

        One of two is not enough, because the new primary needs a standby too.
        """
        postgres = self.settings["postgresql"]
        login = postgres["authentication"]["superuser"]
        tls = " ".join(f"{key}={value}" for key, value in login.items() if key.startswith("ssl"))
        positions = []
        for host in self.standbys:
            server = f"host={host} port={self.port} user=postgres dbname=postgres {tls}"
            psql = [f"{postgres['bin_dir']}/psql", "--no-psqlrc", "-wAtc", POSITION_IF_WELL, server]
            try:
                positions.append(subprocess.run(psql, capture_output=True, check=True, timeout=2).stdout.strip())
            except (OSError, subprocess.SubprocessError):
                return None
        return positions if all(positions) else None

    def lease_if_replaceable(self) -> str | None:
        """Returns the leader's lease if this machine holds it, and Patroni may promote a standby."""
        prefix = f"/service/{self.settings['scope']}/"
        span = {"key": prefix, "range_end": prefix + "~"}
        answer = self.ask_etcd("kv/range", {name: b64encode(key.encode()).decode() for name, key in span.items()})
        entries = {b64decode(one["key"]).decode().removeprefix(prefix): one for one in answer.get("kvs", [])}

        def text(key: str) -> str:
            return b64decode(entries.get(key, {}).get("value", "")).decode()

        def document(key: str) -> Any:
            return json.loads(text(key) or "{}")

        if text("leader") != self.settings["name"] or document("config").get("pause"):
            return None
        synchronous = [document(f"members/{name}") for name in (document("sync").get("sync_standby") or "").split(",")]
        if not all(synchronous) or all(member.get("tags", {}).get("nofailover") for member in synchronous):
            return None
        return str(entries["leader"]["lease"])

    def ask_etcd(self, call: str, request: dict[str, str]) -> Any:
        """Returns an empty answer on failure. It tries twice, because etcd may have lost its leader with our disk."""
        etcd = self.settings["etcd3"]
        for address in self.other_etcds * 2:
            with suppress(OSError, HTTPException):
                tls = ssl.create_default_context(cafile=etcd["cacert"])
                tls.load_cert_chain(etcd["cert"], etcd["key"])
                with closing(HTTPSConnection(address, timeout=1, context=tls)) as connection:
                    connection.request("POST", f"/v3/{call}", json.dumps(request))
                    response = connection.getresponse()
                    if response.status == 200:
                        return json.load(response)
        log(f"{call} has failed in etcd: see 'journalctl -u holdfast-etcd' on the other machines")
        return {}

    def signal_patroni(self, number: signal.Signals) -> None:
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.name() == "python" and process.cmdline()[1:] == ["-m", "patroni", self.folder]:
                    process.send_signal(number)

    def postgres_processes(self) -> list[psutil.Process]:
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.name() == "postgres" and process.cwd() == str(self.data):
                    found.append(process)
        return found


def feed_watchdog() -> None:
    """Tells systemd that the main thread runs. The probe may hang meanwhile, because a restart repairs no disk."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        if address.startswith("@"):
            address = "\0" + address[1:]
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"WATCHDOG=1", socket.MSG_DONTWAIT, address)


def log(message: str) -> None:
    with suppress(OSError):
        print(message, file=sys.stderr)


if __name__ == "__main__":
    main()
