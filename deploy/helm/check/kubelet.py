"""Imitates a kubelet: runs the Pods that the scheduler has placed, probes them, and reports their state."""

import http.client
import os
import shutil
import subprocess
import threading
import time
from base64 import b64decode
from contextlib import suppress
from pathlib import Path

from container import Container
from control_plane import CORE, Json, call, items, request
from network import Network
from system import Failure, demand, run, until


class Kubelet(threading.Thread):
    def __init__(self, network: Network) -> None:
        super().__init__(daemon=True)
        self.network = network
        self.pods: dict[str, Pod] = {}

    def run(self) -> None:
        while True:
            for found in items("pods"):
                name = found["metadata"]["name"]
                if name in self.pods:
                    self.pods[name].is_deleted = "deletionTimestamp" in found["metadata"]
                elif "nodeName" in found["spec"]:
                    pod = Pod(found, self.network.add_pod(name, found["metadata"]["labels"]))
                    self.pods = {**self.pods, name: pod}
                    pod.start()
            self.network.update()
            time.sleep(1)

    def group(self, release: str, role: str) -> list[Pod]:
        return [pod for name, pod in self.pods.items() if name.startswith(f"{release}-{role}s-") and not pod.is_deleted]


class Pod(threading.Thread):
    """Raises where a kubelet would kill or restart the container, because the chart must never need that here."""

    def __init__(self, pod: Json, address: str) -> None:
        super().__init__(daemon=True, name=pod["metadata"]["name"])
        self.spec, self.address = pod["spec"], address
        (self.container,) = self.spec["containers"]
        self.is_deleted = self.is_ready = False
        self._mounted: dict[str, dict[str, bytes]] = {}

    def run(self) -> None:
        self._report(ready=False)
        until(f"the volumes of {self.name}", self._mount)
        process = self.describe().start()
        startup = self.container["startupProbe"]
        patience = startup["periodSeconds"] * startup["failureThreshold"]
        until(f"{self.name} to start", lambda: process.poll() is not None or self._probe(startup), patience)
        self._watch(process)
        self._terminate(process)
        run("ip", "netns", "delete", self.name)
        call("DELETE", f"{CORE}/pods/{self.name}?gracePeriodSeconds=0")

    def describe(self) -> Container:
        security = self.spec["securityContext"]
        demand(self.container["securityContext"]["readOnlyRootFilesystem"], f"{self.name} has a writable root")
        return Container(
            image=self.container["image"].split("/")[-1].split(":")[0],
            host=self.name,
            command=self.container.get("command", []),
            args=self.container.get("args", []),
            env={it["name"]: it["value"] for it in self.container["env"]},
            read_only={it["mountPath"]: f"pods/{self.name}/{it['name']}" for it in self.container["volumeMounts"]},
            user={
                "uid": security["runAsUser"],
                "gid": security["runAsGroup"],
                "additionalGids": [security.get("fsGroup", 65534)],
            },
        )

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        liveness, readiness = self.container["livenessProbe"], self.container["readinessProbe"]
        alive_at, misses = time.monotonic(), 0
        while not self.is_deleted:
            demand(process.poll() is None, f"{self.name} exited with {process.returncode}")
            if self._probe(liveness):
                alive_at = time.monotonic()
            patience = liveness["periodSeconds"] * liveness["failureThreshold"]
            demand(time.monotonic() - alive_at < patience, f"{self.name} failed its liveness probe")
            misses = 0 if self._probe(readiness) else misses + 1
            if misses == (readiness["failureThreshold"] if self.is_ready else 0):
                self._report(ready=not self.is_ready)
            with suppress(Failure):  # a pod keeps the files of a deleted ConfigMap
                self._mount()
            time.sleep(readiness["periodSeconds"])

    def _terminate(self, process: subprocess.Popen[bytes]) -> None:
        pause = self.container.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0)
        time.sleep(pause)
        process.terminate()
        code = process.wait(self.spec["terminationGracePeriodSeconds"] - pause)
        demand(code == 0, f"{self.name} exited with {code} after SIGTERM")

    def _probe(self, probe: Json) -> bool:
        port = next(it["containerPort"] for it in self.container["ports"] if it["name"] == probe["httpGet"]["port"])
        return self.answers(port, probe["httpGet"]["path"], probe["timeoutSeconds"])

    def answers(self, port: int, path: str, seconds: int = 5) -> bool:
        connection = http.client.HTTPConnection(self.address, port, timeout=seconds)
        try:
            connection.request("GET", path)
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def _report(self, ready: bool) -> None:
        condition = {
            "type": "Ready",
            "status": str(ready),
            "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime()),
        }
        status = {
            "phase": "Running",
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": [condition],
        }
        call("PATCH", f"{CORE}/pods/{self.name}/status", {"status": status})
        self.is_ready = ready

    def _mount(self) -> bool:
        for volume in self.spec["volumes"]:
            files, mode = read_volume(volume)
            if self._mounted.get(volume["name"]) != files:
                group = self.spec["securityContext"].get("fsGroup", 0)
                write_volume(Path("pods", self.name, volume["name"]), files, mode, group)
                self._mounted[volume["name"]] = files
        return True


def read_volume(volume: Json) -> tuple[dict[str, bytes], int]:
    if source := volume.get("configMap"):
        data = call("GET", f"{CORE}/configmaps/{source['name']}")["data"]
        return {name: text.encode() for name, text in data.items()}, source["defaultMode"]
    files = {}
    for source in volume["projected"]["sources"]:
        path = f"{CORE}/secrets/{source['secret']['name']}"
        if source["secret"].get("optional") and request("GET", path)[0] == 404:
            continue
        data = call("GET", path)["data"]
        for item in source["secret"].get("items", [{"key": key, "path": key} for key in data]):
            if item["key"] not in data:
                raise Failure(f"the Secret {source['secret']['name']} lacks {item['key']}")
            files[item["path"]] = b64decode(data[item["key"]])
    return files, volume["projected"]["defaultMode"]


def write_volume(folder: Path, files: dict[str, bytes], mode: int, group: int) -> None:
    """Each name is a link into `..data`, which is a link to the newest version. One rename replaces all files."""
    version, data = folder / f"..{time.time_ns()}", folder / "..data"
    version.mkdir(parents=True)
    for path, permissions in (folder, 0o3777), (version, 0o2755):
        os.chown(path, 0, group)
        path.chmod(permissions)
    for name, content in files.items():
        (version / name).write_bytes(content)
        (version / name).chmod(mode)
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
    previous = data.resolve()
    (folder / "..data_tmp").symlink_to(version.name)
    (folder / "..data_tmp").replace(data)
    if previous.name != data.name:
        shutil.rmtree(previous)
