"""Runs the images with runc: no capabilities, a read-only root, and the seccomp profile that CRI-O and Podman use."""

import json
import secrets
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from control_plane import Json
from system import demand, run, spawn, write

UID = 65532


def unpack(archive: Path, prefix: str) -> None:
    name, version = archive.name.removesuffix(".oci.tar").rsplit("-", 1)
    layout = Path("layouts", prefix + name)
    layout.mkdir(parents=True)
    run("tar", "--extract", "--file", archive, "--directory", layout)
    run("umoci", "unpack", "--image", f"{layout}:{name}:{version}", f"images/{prefix}{name}")
    user = json.loads(Path(f"images/{prefix}{name}/config.json").read_text())["process"]["user"]
    demand(user == {"uid": UID, "gid": UID}, f"{name} runs as {user}")


@dataclass
class Container:
    """Whatever a field leaves open comes from the image."""

    image: str
    host: str
    """The host name, and the name of the network namespace."""
    command: list[str] = field(default_factory=list)
    args: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    read_only: dict[str, str] = field(default_factory=dict)
    writable: dict[str, str] = field(default_factory=dict)
    user: Json = field(default_factory=dict)

    def start(self) -> subprocess.Popen[bytes]:
        """runc passes signals on to the program, and returns its exit code."""
        return spawn(self.host, *self._prepare())

    def run(self, code: int = 0) -> str:
        return run(*self._prepare(), code=code)

    def _prepare(self) -> list[str]:
        image = Path("images", self.image).resolve()
        spec = json.loads((image / "config.json").read_text())
        process, linux = spec["process"], spec["linux"]
        entrypoint, *default_args = process["args"]
        process["args"] = self.command + self.args if self.command else [entrypoint, *(self.args or default_args)]
        process["env"] += [f"{name}={value}" for name, value in self.env.items()]
        process.update(terminal=False, capabilities={}, user=self.user or process["user"])
        spec.update(hostname=self.host, root={"path": str(image / "rootfs"), "readonly": True})
        for mounts, access in ({"/etc/resolv.conf": "resolv.conf", **self.read_only}, "ro"), (self.writable, "rw"):
            spec["mounts"] += [
                {
                    "destination": inside,
                    "source": str(Path(outside).resolve()),
                    "type": "bind",
                    "options": ["bind", access],
                }
                for inside, outside in mounts.items()
            ]
        next(it for it in linux["namespaces"] if it["type"] == "network")["path"] = f"/run/netns/{self.host}"
        linux["seccomp"] = seccomp_profile()
        name = f"holdfast-check-{secrets.token_hex(8)}"
        write(f"bundles/{name}/config.json", json.dumps(spec))
        return ["runc", "--root", "runc", "run", "--bundle", f"bundles/{name}", name]


def seccomp_profile() -> Json:
    profile = json.loads(Path("/usr/share/containers/seccomp.json").read_text())
    rules = [
        rule
        for rule in profile["syscalls"]
        if not rule["includes"].get("caps") and "amd64" in rule["includes"].get("arches", ["amd64"])
    ]
    return {"defaultAction": profile["defaultAction"], "defaultErrnoRet": profile["defaultErrnoRet"], "syscalls": rules}
