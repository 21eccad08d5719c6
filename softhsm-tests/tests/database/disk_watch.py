"""Tests the decisions of watch_disk.py, with scripted answers of psql and etcd."""

import errno
import json
import signal
import socket
import tempfile
import time
import unittest
from base64 import b64encode
from itertools import chain, count, repeat
from pathlib import Path
from subprocess import TimeoutExpired
from unittest.mock import Mock, patch

import watch_disk

LEASE = "7"
SETTINGS = """
scope: node
name: db-1
etcd3: {hosts: ["a:2379", "b:2379", "c:2379"]}
postgresql:
  connect_address: a:5432
  data_dir: /missing/data
  bin_dir: /missing/bin
  authentication: {superuser: {}}
  parameters: {unix_socket_directories: /missing/run}
"""


class StalledPrimary(unittest.TestCase):
    """Each test begins with a primary whose probe hangs, and with two standbys that are well."""

    def setUp(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()), "patroni")
        folder.mkdir()
        (folder / "10-holdfast.yml").write_text(SETTINGS)
        (folder / "../machine.conf").write_text("data_machines=3\n")
        self.disk = watch_disk.Disk(folder, folder / watch_disk.MARK)
        self.disk.worked_at = time.monotonic() - 60
        self.machine = watch_disk.Machine(str(folder))
        self.machine.ask_etcd = self.etcd
        self.machine.postgres_processes = lambda: [Mock()]
        self.positions = {"b": repeat(1), "c": repeat(1)}
        self.keys = {
            "leader": "db-1",
            "sync": json.dumps({"sync_standby": "db-2,db-3"}),
            "members/db-2": json.dumps({"role": "replica"}),
            "members/db-3": json.dumps({"role": "replica"}),
        }
        self.notify_socket = str(folder / "notify")
        self.enterContext(patch.dict("os.environ", NOTIFY_SOCKET=self.notify_socket))
        self.sleep = self.enterContext(patch("time.sleep"))
        self.enterContext(patch("subprocess.run", self.psql))

    def psql(self, command, **_):
        host = command[-1].split()[0].removeprefix("host=")
        return Mock(stdout=f"{next(self.positions[host])}\n".encode())

    def etcd(self, *_):
        pairs = [(f"/service/node/{key}".encode(), value.encode()) for key, value in self.keys.items()]
        return {"kvs": [{"key": b64encode(key), "value": b64encode(value), "lease": LEASE} for key, value in pairs]}

    def decide(self):
        return watch_disk.lease_to_give_up(self.machine, self.disk)

    def fail_probe(self, number):
        self.disk.probe = Mock(side_effect=[OSError(number, "planted"), SystemExit])
        self.assertRaises(SystemExit, self.disk.keep_probing)

    def test_it_resigns(self):
        self.assertEqual(self.decide(), LEASE)

    def test_it_resigns_with_a_full_disk_that_still_takes_commits(self):
        self.fail_probe(errno.ENOSPC)
        self.positions["b"] = count()
        self.assertEqual(self.decide(), LEASE)

    def test_it_stays_if_standbys_share_the_stall(self):
        # A standby's last probe still counts in the first rounds.
        for hosts, rounds in [("bc", 0), ("bc", 3), ("c", 0)]:
            self.positions = {"b": repeat(1)} | {host: chain(repeat(1, rounds), repeat("")) for host in hosts}
            self.assertIsNone(self.decide(), (hosts, rounds))

    def test_it_stays_if_a_slow_disk_advances(self):
        self.positions["b"] = chain(repeat(1, watch_disk.ROUNDS), repeat(2))
        self.assertIsNone(self.decide())

    def test_it_stays_if_the_disk_recovers_at_the_last_moment(self):
        def recover(*_):
            self.disk.worked_at = time.monotonic()
            return self.etcd()

        self.machine.ask_etcd = recover
        self.assertIsNone(self.decide())

    def test_it_stays_if_patroni_is_paused(self):
        self.keys["config"] = json.dumps({"pause": True})
        self.assertIsNone(self.decide())

    def test_it_stays_without_a_synchronous_standby(self):
        del self.keys["sync"]
        self.assertIsNone(self.decide())

    def test_it_stays_if_the_probe_only_lacks_a_permission(self):
        self.fail_probe(errno.EACCES)
        self.assertIsNone(self.decide())

    def test_it_stays_if_it_finds_no_postgres_to_kill(self):
        self.machine.postgres_processes = list
        self.assertIsNone(self.decide())

    def test_it_leaves_the_lease_of_another_machine(self):
        self.keys["leader"] = "db-2"
        self.assertIsNone(self.decide())

    def test_it_stays_if_a_loaded_standby_answers_late(self) -> None:
        answers = [Mock(stdout=b"1")] * 2 * watch_disk.ROUNDS
        with patch("subprocess.run", side_effect=[*answers, TimeoutExpired("psql", 2)]):
            self.assertIsNone(self.decide())

    def test_it_exits_without_resigning_if_the_probe_has_crashed(self) -> None:
        self.machine.signal_patroni = Mock(side_effect=AssertionError("resigned"))
        self.assertRaises(SystemExit, watch_disk.watch, self.machine, self.disk, Mock(is_alive=lambda: False))

    def test_it_feeds_the_watchdog_before_each_wait(self) -> None:
        systemd = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(self.notify_socket)
        self.sleep.side_effect = lambda _: self.assertEqual(systemd.recv(64, socket.MSG_DONTWAIT), b"WATCHDOG=1")
        self.machine.signal_patroni = Mock(side_effect=SystemExit)
        self.assertRaises(SystemExit, watch_disk.watch, self.machine, self.disk, Mock())
        self.assertEqual(self.sleep.call_count, 1 + watch_disk.ROUNDS)

    def test_stopping_the_service_resumes_patroni(self):
        def stop_after_the_decision(_):
            if self.sleep.call_count > 1 + watch_disk.ROUNDS:
                signal.raise_signal(signal.SIGTERM)

        signals = []
        self.machine.signal_patroni = signals.append
        self.sleep.side_effect = stop_after_the_decision
        with patch("watch_disk.Machine", return_value=self.machine), patch("threading.Thread"), patch("sys.argv"):
            self.assertRaises(SystemExit, watch_disk.main)
        self.assertEqual(signals, [signal.SIGSTOP, signal.SIGCONT])


if __name__ == "__main__":
    unittest.main()
