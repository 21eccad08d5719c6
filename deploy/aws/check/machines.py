"""Containers under systemd, each with an empty disk over one Debian root, on one private network."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

Result = subprocess.CompletedProcess[str]


def run(*command: str | Path, stdin: str = "", check: bool = True) -> Result:
    done = subprocess.run(command, input=stdin, text=True, capture_output=True, check=False, timeout=1200)
    assert not check or done.returncode == 0, f"{command} failed:\n{stdin}\n{done.stdout}{done.stderr}"
    return done


def until(what: str, condition: Callable[[], object], seconds: int = 180) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.5)


class Network:
    """Must be created in namespaces of its own, because it mounts over /run and /sys/fs/cgroup."""

    def __init__(self, work: Path, root: Path, addresses: list[str]) -> None:
        self.work, self.root = work, root
        self.names: dict[str, str] = {}
        self.machines: list[Machine] = []
        self.rules = ""
        run("mount", "-t", "tmpfs", "none", "/run")
        run("mount", "-t", "cgroup2", "none", "/sys/fs/cgroup")
        added = "".join(f"address add {address}/16 dev vpc\n" for address in addresses)
        run("ip", "-batch", "-", stdin=f"link set lo up\nlink add vpc type bridge\nlink set vpc up\n{added}")
        self.name("localhost", "127.0.0.1")

    def name(self, name: str, address: str) -> None:
        self.names[name] = address
        (self.work / "hosts").write_text("".join(f"{to} {name}\n" for name, to in self.names.items()))

    def firewall(self, rules: str) -> None:
        self.rules = rules
        run("nft", "-f", "-", stdin=rules)
        for machine in self.machines:
            machine.firewall()


class Machine:
    def __init__(self, network: Network, name: str, addresses: list[str], environment: dict[str, str]) -> None:
        self.network, self.name, self.address = network, name, addresses[0]
        folder = network.work / name
        self.disk = folder / "root"
        for part in ("upper", "work", "root"):
            (folder / part).mkdir(parents=True)
        layers = f"lowerdir={network.root},upperdir={folder}/upper,workdir={folder}/work,volatile"
        run("mount", "-t", "overlay", "-o", layers, "none", self.disk)
        variables = " ".join(f"{key}={value}" for key, value in environment.items())
        self.write("/etc/systemd/system.conf.d/check.conf", f"[Manager]\nDefaultEnvironment={variables}\n")
        self.write("/etc/hostname", name)
        self.write("/etc/machine-id", "")
        self.write("/etc/resolv.conf", "")
        self.write("/var/lib/cloud/data/instance-id", name)

        link = f"link add {name} type veth peer name eth0 netns {name}\nlink set {name} master vpc up"
        run("ip", "-batch", "-", stdin=f"netns add {name}\n{link}\n")
        added = "".join(f"address add {address}/16 dev eth0\n" for address in addresses)
        run("ip", "-netns", name, "-batch", "-", stdin=f"link set lo up\nlink set eth0 up\n{added}")
        self.firewall()

        cgroup = Path("/sys/fs/cgroup") / network.work.parent.name / network.work.name / name
        cgroup.mkdir(parents=True)
        nspawn = [
            *("systemd-nspawn", "--quiet", "--boot", "--register=no", "--keep-unit", "--console=passive"),
            *("--resolv-conf=off", "--link-journal=no", "--capability=CAP_IPC_LOCK"),
            "--system-call-filter=landlock_create_ruleset landlock_add_rule landlock_restrict_self",
            f"--directory={self.disk}",
            f"--machine={name}",
            f"--network-namespace-path=/run/netns/{name}",
            f"--bind-ro={network.work}/hosts:/etc/hosts",
            f"--bind={network.work}/shared:/shared",
        ]
        enter = ["sh", "-c", f'echo $$ >{cgroup}/cgroup.procs && exec "$@"', "-"]
        console = folder / "console"
        with console.open("w") as log:
            self.process = subprocess.Popen(enter + nspawn, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.init = ""
        network.machines.append(self)

        def booted() -> bool:
            assert self.process.poll() is None, f"{name} did not boot:\n{console.read_text()}"
            first = cgroup / "payload/init.scope/cgroup.procs"
            self.init = first.read_text().partition("\n")[0] if first.exists() else ""
            return self.init != "" and self.shell("systemctl is-active basic.target", check=False).returncode == 0

        until(f"{name} boots", booted)

    def write(self, path: str, text: str) -> None:
        file = self.disk / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def firewall(self) -> None:
        run("nsenter", f"--net=/run/netns/{self.name}", "nft", "-f", "-", stdin=self.network.rules)

    def shell(self, script: str, check: bool = True) -> Result:
        """Runs as a service, like cloud-init: as root, without a terminal, in the machine's environment."""
        service = ["systemd-run", "--quiet", "--pipe", "--wait", "--collect", "bash", "-euo", "pipefail"]
        return run(
            "nsenter", "--all", "--target", self.init, *service, stdin=f"{{\n{script}\n}} </dev/null", check=check
        )

    def reaches(self, host: str, port: int) -> bool:
        return self.shell(f"timeout 5 bash -c ': </dev/tcp/{host}/{port}'", check=False).returncode == 0

    def power_off(self) -> None:
        self.process.terminate()
        self.process.wait(120)
        self.network.machines.remove(self)
